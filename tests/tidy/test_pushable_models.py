"""Every row of the manual's table of what can be pushed has a test."""

import re
from pathlib import Path

ROOT = Path(__file__).parents[2]
PUBLISHING = "process/models/test_publishing_process.py"
ENGINES = "process/language/test_engines_process.py"
PIPELINES = "unit/features/pipelines/workers"
TESTS = {
    "a single `.onnx` file": f"{PUBLISHING}::test_a_classifier_with_dictionaries_answers_with_tensors",
    "a YOLO model": "process/streams/test_stream_models_process.py::test_an_ultralytics_file_finds_people_in_a_stream",
    "`model.onnx` with external data": (
        f"{PUBLISHING}::test_what_pytorch_exports_is_served_with_its_weights_in_a_second_file"
    ),
    "a directory or ZIP archive": (
        "unit/cli/models/test_model_files.py::test_a_graph_and_its_weights_are_found_together"
    ),
    "a model of XGBoost": (
        "process/learning/test_pushed_tables_process.py::test_a_pushed_file_answers_as_its_library_at_a_second_site"
    ),
    "a model that MLflow": "unit/features/tables/cli/test_mlflow_folder.py::test_a_folder_answers_as_its_model",
    "a `torch.nn.Module`": "process/models/test_pushed_forms_process.py::test_a_module_answers_any_batch",
    "a language model from Hugging Face": (
        f"{PUBLISHING}::test_a_language_model_is_pushed_as_a_folder_and_answers_piece_by_piece_at_both_sites"
    ),
    "a Hugging Face model of any": (
        f"{ENGINES}::test_transformers_serve_answers_as_transformers_does_and_loses_no_request_when_it_is_killed"
    ),
    "a LoRA adapter": f"{ENGINES}::test_adapters_share_their_base_answer_as_peft_does_and_outlast_its_server",
    "a sentence-transformers model": f"{PUBLISHING}::test_embeddings_and_scores_are_the_same_at_both_sites",
    "a cross-encoder": f"{PUBLISHING}::test_embeddings_and_scores_are_the_same_at_both_sites",
    "a text classifier": f"{PIPELINES}/test_classification.py::test_a_text_is_classified_as_by_transformers",
    "a model for named entities": f"{PIPELINES}/test_named_entities.py::test_entities_are_those_of_transformers",
    "a model for question answering": f"{PIPELINES}/test_question_answering.py::test_the_best_passages_are_found",
    "an image classifier": f"{PIPELINES}/test_images.py::test_an_image_is_classified_as_by_transformers",
    "an object detector": f"{PIPELINES}/test_images.py::test_objects_are_found_as_by_transformers",
    "Whisper": "process/models/test_pipelines_process.py::test_speech_is_transcribed_as_by_transformers",
    "any other model": "process/models/test_torch_pipelines_process.py::test_clip_answers_as_its_pipeline",
    "a GGUF model of any": "process/language/test_gguf_process.py::test_a_model_in_parts_reads_pictures_for_every_site",
    "for other sites, a GGUF": (
        "unit/features/language/workers/convert/test_decoder_export.py::test_a_gguf_file_gives_the_scores_of_its_original"
    ),
    "a model on a vLLM": (
        "process/language/test_upstreams_process.py::test_any_site_answers_with_the_nearest_server_that_works"
    ),
    "Python code": f"{PUBLISHING}::test_code_around_a_model_answers_everywhere_and_runs_where_it_is_approved",
}
"""By the beginning of the row, in the order of the table."""


def test_every_row_has_a_test() -> None:
    table = (ROOT / "docs/publish/formats.md").read_text().partition("| what you have | what to push |\n")[2]
    rows = re.findall(r"^\| (.*?) \|", table.partition("\n\n")[0], re.MULTILINE)
    assert [next(filter(row.startswith, TESTS), row) for row in rows] == [*TESTS]
    for test in TESTS.values():
        file, _, name = test.partition("::")
        assert f"def {name}(" in (ROOT / "tests" / file).read_text(), test
