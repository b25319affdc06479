"""``agent.foundation.text_file_encoding`` reads every file that people write, as editors use several encodings."""

import ast
from collections.abc import Iterator
from pathlib import Path

ROOT = Path(__file__).parents[2]
OPENING = {"read_text", "read_bytes", "load_cert_chain", "load_verify_locations"}
LEFT_OUT = {"simulation", "demo"}
"""Packages that read no files of users."""

READERS = {
    "daemon/models/gateway_proxy.py": {"_context"},
    "features/alerts/daemon/causes.py": {"Causes._of_machine"},
    "features/alerts/workers/alert_delivery.py": {"_secret"},
    "features/streams/workers/sinks/connections.py": {"_secret"},
    "features/streams/workers/sources/camera_access.py": {"CameraAccess._trusted", "CameraAccess._verifying"},
    "installer/installer.py": {"Installer._root_certificate"},
    "cli/shared/text_files.py": {"first_line_bytes", "open_text", "_read_bytes"},
    "cli/doctor/site_offline.py": {"_applications"},
    "cli/models/gateway_request.py": {"endpoint_of"},
    "config/read.py": {"text_of"},
    "config/proxy_settings.py": {"_password"},
    "drivers/system/keystore.py": {"_read"},
    "drivers/network/gateway_certificate.py": {"read_pem"},
    "drivers/hardware/profile_files.py": {"_content"},
    "features/streams/workers/sources/credentials.py": {"_secret"},
    "features/learning/drivers/required_case_file.py": {"_read_text"},
    "workers/data/folders.py": {"Folder._text", "Folder._key"},
    "workers/data/images/coco.py": {"read_coco"},
    "workers/data/images/yolo.py": {"_text"},
    "drivers/datasets/folder_layouts.py": {"_begins_with_box", "_has_coco_keys"},
    "workers/data/text_encoding_detection.py": {"open_bytes"},
    "features/model_servers/drivers/model_server_client.py": {"ModelServer.api_key"},
    "features/model_servers/workers/engines/folder_engine.py": {
        "FolderEngine.read_settings",
        "FolderEngine.chat_templates",
    },
}
"""Functions that read what people write.

They or their callers decode it with ``decode_text``, ``plain_pem`` or ``encoding_of``.
"""
MACHINES = {
    "cli/models/hugging_face/resumable_download.py": {"_fetch_blob"},  # its own download
    "features/language/workers/causal_lm/recipe.py": {"Recipe._read_config"},  # the submission has checked it
    "features/language/workers/causal_lm/samples.py": {"SampleReader._read_file"},  # it cannot import Atoll
    "workers/data/local_data.py": {"_persons_of_files"},  # the learning worker
    "cli/doctor/machine.py": {"_seccomp"},  # from here on: the kernel
    "cli/shared/standard_streams.py": {"_null"},
    "config/address_detection.py": {"_lines"},
    "drivers/network/interfaces.py": {"_ipv6_flags"},
    "drivers/mesh/mdns.py": {"_versions"},
    "drivers/network/own_links.py": {"read_cookies"},
    "drivers/system/memory_tuning.py": {"resident_bytes"},
    "drivers/processes/oom_kills.py": {"kills"},
    "drivers/processes/hang_detection.py": {"Progress._is_traced", "stat_fields"},
    "drivers/training/code_resource_monitor.py": {"_fields", "_queued_bytes"},
    "features/model_servers/drivers/python_installation.py": {"_find_interpreter", "_read_homes"},
    "workers/sandbox/cuda_libraries.py": {"_load_compiler_builtins"},
    "workers/sandbox/gpu_files.py": {"_list_gpus", "searched_libraries"},
    "workers/sandbox/host_network.py": {"interface", "close_unconnected_sockets"},
    "workers/sandbox/job_network_namespace.py": {"enter_network", "make_network"},
    "workers/sandbox/mount_namespace.py": {"_open_folders"},
    "features/language/workers/idle_cores.py": {"runnable_threads"},
    "drivers/hardware/sysfs_facts.py": {"text_of"},
    "features/web_ui/daemon/page/connection_owner.py": {"_user"},
    "cli/doctor/site_offline.py": {"_database"},  # the agent's own files
    "cli/shared/demo_cluster.py": {"memory_bytes", "DemoSite.tail"},
    "cli/shared/context_choice.py": {"current_context"},
    "cli/shared/local_site_reload.py": {"refresh_running_settings"},
    "cli/shared/contexts.py": {"load_context"},
    "cli/shared/last_login_site.py": {"find_first_site"},
    "cli/models/git_checkout.py": {"identify_repository"},  # Git's
    "cli/shared/login_connection.py": {"_tls_context"},
    "cli/serve/fingerprint.py": {"_describe_file", "_with_companions"},
    "cli/serve/local_site.py": {"LocalSite._failure"},
    "cli/serve/self_signed_certificate.py": {"_keep_key", "keep_certificate", "read_pin"},
    "cli/serve/site_settings.py": {"read_config"},
    "drivers/database/store_checks.py": {"check_header"},
    "features/applications/daemon/usage_stores.py": {"Usage.open_copy"},
    "drivers/system/state_files.py": {"read_state_file"},
    "cli/doctor/gpu/check.py": {"_report"},
    "cli/doctor/gpu/engines.py": {"serve_in_engine"},
    "cli/jobs/model_use.py": {"names_in"},
    "features/streams/workers/sources/file_probe.py": {"probe_video"},
    "features/learning/workers/collector.py": {"Collector.input_of"},
    "features/learning/workers/labelled_data.py": {"_write_lines", "_write_pictures"},
    "features/learning/workers/sample_routes.py": {"SampleRoutes._picture"},
    "features/backups/cli/backup.py": {"_copy_running_database", "_database", "_open_in_turn", "write_site"},
    "features/backups/cli/recovery/command.py": {"Recovery.run"},
    "features/backups/cli/recovery/sources.py": {"Source.read_secret", "unpack_backup"},
    "features/backups/cli/recovery/workspace.py": {"Workspace.list_own_datasets", "Workspace.prepare"},
    "daemon/core/witness_record_state.py": {"_read_secret"},
    "drivers/database/former_audit_logs.py": {"_count_entries"},
    "drivers/database/audit_segments.py": {"read_segment", "set_aside"},
    "features/backups/cli/backup_blobs.py": {"open_blobs"},
    "drivers/system/former_keys.py": {"read_former_keys"},
    "features/backups/cli/backup_commands.py": {"fetch"},
    "features/backups/cli/backup_writer.py": {"_is_secret"},
    "drivers/system/age_keys.py": {"_open_pipe"},
    "features/backups/drivers/backup_folder.py": {"StoredBackup.read_piece", "_read_description", "compute_digest"},
    "features/learning/daemon/sample_backups.py": {"sample_parts"},
    "features/backups/cli/backup_file.py": {"_read_parts"},
    "features/backups/cli/restore.py": {"restore"},
    "features/backups/settings.py": {"has_made_key"},
    "cli/upgrades/upgrade.py": {"_pack"},
    "installer/installer.py": {"_open_plain_file", "_read_boot_id"},
    "cli/jobs/start_matching.py": {"_require_comparable"},
    "cli/shared/result_folder.py": {"read_about"},
    "cli/jobs/start_parameters.py": {"_copy_with_label", "Start.upload"},
    "drivers/training/processes.py": {"_check_start"},
    "features/privacy/drivers/isolated_training.py": {"_append_end", "_value_bytes"},
    "features/privacy/workers/training/shard_files.py": {"read_shard"},
    "workers/accuracy/held_out_rows.py": {"HeldOutRows.file"},
    "workers/training/answers/served_rows.py": {"_picture"},
    "cli/shared/last_failure_file.py": {"read_failure"},
    "cli/site/prepared_token.py": {"prepared_token"},
    "drivers/database/audit_write_ahead_journal.py": {"read_journal"},
    "features/launcher/drivers/attempt_folder.py": {"AttemptFolder.put", "_regular_file"},
    "features/launcher/drivers/rank.py": {"HostRank.run", "HostRank._follow_agent", "main"},
    "drivers/processes/job_logs.py": {"end_of"},
    "drivers/telemetry/recent_log.py": {"forget_quotes", "_append", "read_recent", "keep_origins"},
    "features/privacy/drivers/secure_sums.py": {"_small_file", "SecureSums.join.copy"},
    "features/privacy/drivers/sum_secrets.py": {"SumSecrets.use"},
    "features/privacy/workers/masked_files.py": {"mask_update"},
    "drivers/training/trainer_client.py": {"_check_update", "read_code"},
    "drivers/blobs/file_writing.py": {
        "BlobFiles.read_manifest",
        "IncomingBlob._repair",
        "IncomingBlob.adopt",
        "PartialFile.open",
        "_has_holes",
        "file_bytes",
    },
    "drivers/blobs/layout_files.py": {"LayoutFiles.get", "LayoutFiles._build.opened"},
    "drivers/transfer/sending.py": {"_read_bits"},
    "drivers/blobs/blob_store.py": {"BlobStore.read_chunk", "BlobStore.read_map"},
    "drivers/network/gateway_certificate.py": {"ServedCertificate.read"},  # of what ``read_pem`` has read
    "features/streams/drivers/mqtt_client.py": {"tls_context"},  # likewise
    "drivers/database/store_wal_check.py": {"log_damage"},
    "drivers/network/tls.py": {"_trust", "reload_certificate", "renew_context"},
    "drivers/training/worker_process.py": {"_last_line"},
    "gateway/grpc/message_classes.py": {"_load"},
    "daemon/moves/own_move.py": {"OwnMove._has_consent"},  # written by the agent
    "features/web_ui/daemon/page/server.py": {"_read_files"},  # its own static files
    "cli/parser.py": {"_read_blocks"},  # its own tables
    "cli/site/new_site_files.py": {"add_settings"},  # changes a file only if it is plain UTF-8
    "config/initial_config_file.py": {"_read_example"},  # the shipped file
    "workers/training/data_positions.py": {"DataPositions.__init__"},
    "workers/training/saved_states.py": {"SavedStates._load"},
    "workers/training/tensors_kept_between_rounds.py": {"KeptTensors.newest"},
    "workers/training/recipes/shipped.py": {"bundle_of"},
    "workers/bundles/bundle_module.py": {
        "BundleModule.run",
        "BundleModule.read_file",
    },  # Python decodes its source itself
    "workers/sandbox/device_opening.py": {"OpenDevices.start"},
    "workers/sandbox/native_threads.py": {"_is_asleep"},
    "features/model_servers/workers/engines/llama_server/adapter_conversion.py": {"_read_config"},
    "features/model_servers/workers/engines/llama_server/dry_run.py": {"rehearse"},
    "features/model_servers/workers/cache_owner.py": {"CacheOwner.claim"},
    "workers/data/parquet.py": {"read_parquet"},
    "features/model_servers/workers/engines/gpu_engine.py": {"_find_changed_encoder"},
    "features/model_servers/workers/engines/sglang.py": {"Sglang.check_adapter", "Sglang.list_variables"},
    "workers/onnx/models.py": {"MemoryReader.__init__"},  # of its own process
    "features/language/cli/encoder_settings.py": {"_step"},
    "cli/models/folder_files.py": {"read_json", "read_tensors"},
    "drivers/model_files/nonfinite_weights.py": {"find_nonfinite_tensor"},
    "drivers/model_files/safetensors_files.py": {"read_header", "weight_files"},
    "features/language/cli/tokenizer_files.py": {"read_templates"},
    "features/language/workers/convert/tokenizer_export.py": {"export"},
    "features/pipelines/workers/export/conversion.py": {"load_converted", "round_converted"},
    "features/pipelines/workers/export/reduced_decoding.py": {"compare_reduced"},
    "features/pipelines/workers/export/rounded_embeddings.py": {"_loaded", "_packed", "compare_vectors.directions"},
    "features/pipelines/workers/export/text_models.py": {"TextModel.__init__"},
    "features/pipelines/workers/export/timm_backbone.py": {"load_without_timm"},
    "features/pipelines/workers/torch_pipelines/loading.py": {"_tensors"},
    "features/pipelines/workers/torch_pipelines/videos.py": {"read_video.frames"},
    "features/pipelines/workers/recordings.py": {"read_recording"},
    "features/language/workers/comparison/conversion_findings.py": {"require_memory"},
    "features/language/workers/comparison/decoder_comparison.py": {"compare_decoder", "original_scores"},
    "features/language/workers/comparison/encoder_comparison.py": {"mapped_weights", "compare_encoder"},
    "drivers/model_files/non_onnx_file_detection.py": {"_of_transformers"},
    "logic/serving/onnx/editable_model.py": {"_schema"},
    "features/language/cli/language_conversion.py": {"_notes", "_opened"},
    "features/language/workers/convert/decoder_weights.py": {"folder_tensors", "read_folder"},
    "features/language/workers/convert/model_builder.py": {"_round_rest"},
    "drivers/model_files/table_file_detection.py": {"table_library"},
    "features/tables/cli/table_files.py": {"read_provenance"},
    "features/tables/cli/table_push.py": {"_Preparation.prepare"},
    "features/tables/workers/push_check.py": {"run", "_decide"},
    "features/tables/workers/sample_files.py": {"_read_file"},  # CSV goes to decode_spreadsheet
    "cli/models/code_bundling.py": {"is_code", "open_blobs", "read_fitted"},
    "cli/bundles/source_files.py": {"_read"},  # Python decodes its source itself
    "features/tables/cli/mlflow_folder.py": {"is_mlflow_folder"},
    "features/model_servers/drivers/model_archive.py": {"unpack_archive"},
    "features/model_servers/workers/engines/adapter_trials.py": {"AdapterTrials.read"},
    "features/model_servers/workers/adapter_publisher.py": {"AdapterPublisher.check_file", "AdapterPublisher.write"},
    "features/model_servers/cli/gguf_files.py": {"_open", "is_gguf"},
    "cli/models/infer.py": {"_read"},  # for a model: a file of any kind
    "client/values.py": {"_file"},  # likewise
    "cli/models/model_files.py": {"_opened"},  # models and data sets: no text
    "workers/training/hugging_face/base_files.py": {"_map_without_reserve.from_file"},
    "drivers/model_files/file_parts.py": {"_Reader.readinto"},
    "cli/jobs/base_folder_packing.py": {"write_stand_in", "with_settings"},
    "cli/jobs/fine_tuned_folder.py": {"unpack_folder"},
    "workers/training/hugging_face/fine_tuned.py": {"FineTuned.labels"},
    "features/language/workers/fine_tuned/conversion.py": {"convert_generator", "_json"},
    "features/pipelines/workers/fine_tuned/publisher.py": {"PipelinePublisher.convert"},
    "features/pipelines/workers/detector.py": {"Frames.__init__"},
    "features/language/cli/causal_lm_recipe.py": {"TransformersCausalLm.make_bundle"},
    "features/pipelines/cli/detector_recipe.py": {"TransformersDetector.make_bundle"},
    "cli/jobs/submit.py": {"_upload"},
    "cli/models/result_labels.py": {"_read_label"},
    "daemon/jobs/result_routes.py": {"send_result"},
    # wheels, and what pip writes
    "cli/bundles/wheel_locking.py": {"_append", "_installed", "_pip", "_resolved"},
    "daemon/core/effect_runner.py": {"_start_of"},  # a blob
    "daemon/jobs/results.py": {"AdminJobResults.checkpoint", "AdminJobResults.checkpoint_folder"},  # blobs
    "daemon/jobs/training_figures.py": {"TrainingFigures._read_files"},  # blobs
    "daemon/core/called_models.py": {"_called_by"},  # a blob
    "cli/jobs/dry_run_simulation.py": {"JobDryRun._keep", "JobDryRun.printed"},  # parameters, a trainer's log
    "workers/onnx/holdout_accuracy_check.py": {"_read"},
    "features/streams/drivers/outbox.py": {"Outbox.after"},
    "features/streams/workers/sources/connector.py": {"open_camera.opened"},
    "features/streams/workers/sources/decoder.py": {"_decode_video", "main"},
    "workers/data/idx_images.py": {"_read"},
    "workers/data/workbook.py": {"read_workbook"},
    "workers/data/shared_tables.py": {"SharedTables.__init__", "SharedTables._reader"},
    "features/learning/drivers/sample_store.py": {"SampleStore.drafts", "copy_database"},
    "drivers/training/new_row_counts.py": {"_with_origin"},
    "drivers/training/row_files.py": {"RowFiles.opened"},
    "workers/data/sqlite_query.py": {"_address"},
    "drivers/datasets/sharding/shard_cutting.py": {"ShardCutter._read"},  # text goes to ``text_lines.py``
    "daemon/datasets/shard_cache.py": {"_read_index"},
    "drivers/datasets/data_format_detection.py": {"_format_of_file"},  # first bytes
}
"""Files that programs write."""


def test_no_file_of_people_is_read_otherwise() -> None:
    found: dict[str, set[str]] = {}
    for path in sorted((ROOT / "agent").rglob("*.py")):
        text = path.read_text()
        if not LEFT_OUT & set(path.relative_to(ROOT / "agent").parts) and any(
            f"{word}(" in text for word in (*OPENING, "open")
        ):
            where = set(_opened(ast.parse(text), ()))
            found |= {str(path.relative_to(ROOT / "agent")): where} if where else {}
    known = {name: READERS.get(name, set()) | MACHINES.get(name, set()) for name in {*READERS, *MACHINES}}
    assert found == known, (
        "text that people write: read it with agent.cli.shared.text_files, or decode_text and plain_pem of"
        " agent.foundation.text_file_encoding; anything else: add it to MACHINES"
    )


def test_every_reader_decodes_with_the_one_decoder() -> None:
    for name in READERS:
        assert "from agent.foundation.text_file_encoding import" in (ROOT / "agent" / name).read_text(), name


def _opened(tree: ast.AST, where: tuple[str, ...]) -> Iterator[str]:
    """Functions that open a file to read it."""
    for node in ast.iter_child_nodes(tree):
        is_named = isinstance(node, (ast.FunctionDef, ast.AsyncFunctionDef, ast.ClassDef))
        inner = (*where, node.name) if is_named else where
        if isinstance(node, ast.Call) and _reads(node):
            yield ".".join(where)
        yield from _opened(node, inner)


def _reads(call: ast.Call) -> bool:
    function = call.func
    if isinstance(function, ast.Name):
        return function.id == "open"
    if not isinstance(function, ast.Attribute):
        return False
    given = [*call.args, *(keyword.value for keyword in call.keywords)]
    modes = [node.value for node in given if isinstance(node, ast.Constant)]
    is_reading = any(isinstance(mode, str) and "r" in mode for mode in modes)
    return function.attr in OPENING or (function.attr in {"open", "fdopen"} and is_reading)
