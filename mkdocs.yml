# The manual as a site: `make docs`. Every page of docs/ stands in `nav`, by default under its first heading.
site_name: Atoll manual
site_dir: .venv/share/atoll/docs # where the web UI of a checkout looks for it
use_directory_urls: false # so that it also opens as files
strict: true
validation:
  omitted_files: warn
  absolute_links: warn
  unrecognized_links: warn
  anchors: warn
hooks:
  - packaging/manual/hooks.py
# Our own theme: the usual ones need inline scripts and HTML made of text, which the web UI's security policy forbids.
theme:
  name: null
  custom_dir: packaging/manual/theme
  static_templates: [search.html]
  search_index_only: true
markdown_extensions:
  - pymdownx.highlight
  - pymdownx.superfences
  - tables:
      use_align_attribute: true # instead of inline styles
  - toc:
      permalink: "#"
      slugify: !!python/object/apply:pymdownx.slugs.slugify {kwds: {case: lower}} # the anchors that GitHub makes

exclude_docs: "*.dot" # the sources of the diagrams
not_in_nav: /benchmarks/results/*.md # their summary lists them
nav:
  - Get started:
      - Overview: index.md
      - start/index.md
      - start/serve.md
      - start/grow.md
      - start/two-sites.md
      - operate/index.md
      - train/index.md
      - Examples:
          - Metro: examples/metro/README.md
          - Shops: examples/shops/README.md
          - Factory: examples/factory/README.md
          - Hospitals: examples/hospitals/README.md
          - Pretraining: examples/pretrain/README.md
      - start/comparison.md
      - start/limits.md

  - Concepts:
      - concepts/sites.md
      - concepts/trust.md
      - concepts/requests.md
      - concepts/models.md
      - concepts/training.md
      - concepts/privacy.md

  - Guides:
      - Operate:
          - operate/install.md
          - operate/kubernetes.md
          - operate/sizing.md
          - operate/gpus.md
          - operate/many-machines.md
          - operate/join.md
          - operate/enrol.md
          - operate/login.md
          - operate/publishers.md
          - operate/networks.md
          - operate/fleet-settings.md
          - operate/move.md
          - operate/reload.md
          - operate/upgrade.md
          - operate/recover.md
          - operate/backup.md
          - operate/web-ui.md
          - operate/reverse-proxy.md
          - operate/history.md
          - operate/limits.md
          - operate/applications.md
          - operate/outside-clients.md
          - operate/usage.md
          - operate/alerts.md
          - operate/failing-models.md
          - operate/overload.md
          - operate/troubleshooting.md
      - Call models:
          - call/index.md
          - call/python.md
          - call/nearest-site.md
          - call/requests.md
          - call/language-models.md
          - call/clients.md
          - call/embeddings.md
          - call/hugging-face.md
          - call/trained-models.md
      - Publish models:
          - publish/index.md
          - publish/formats.md
          - publish/transformers.md
          - publish/tables.md
          - publish/language-models.md
          - publish/precision.md
          - publish/engines.md
          - publish/adapters.md
          - publish/gguf.md
          - publish/upstreams.md
          - publish/placement.md
          - publish/fallback.md
          - publish/python-models.md
          - publish/rollouts.md
          - publish/comparison.md
          - publish/speed.md
      - Streams:
          - streams/index.md
          - streams/sources.md
          - streams/sensors.md
          - streams/models.md
          - streams/detectors.md
          - streams/counts.md
          - streams/web-ui.md
          - streams/sinks.md
          - streams/fleet.md
      - Train:
          - train/your-code.md
          - train/frameworks.md
          - train/datasets.md
          - train/shared-datasets.md
          - train/statistics.md
          - train/predict.md
          - train/running-jobs.md
          - train/experiments.md
          - train/model-checks.md
          - train/learning.md
          - train/quality.md
          - train/standing-jobs.md
          - train/large-jobs.md
          - train/slow-links.md
          - train/several-gpus.md
          - train/language-models.md
          - train/fine-tuning.md
          - train/trees.md
          - train/recipes.md
          - train/private-training.md
          - train/differential-privacy.md
          - train/robust-training.md
      - Compliance:
          - compliance/index.md
          - compliance/residency.md
          - compliance/audit.md
          - compliance/privacy.md
          - compliance/budgets.md
          - compliance/erasure.md
          - compliance/approvals.md

  - Reference:
      - reference/command-line.md
      - commands.md
      - configuration.md
      - reference/glossary.md
      - Benchmarks: benchmarks/results/README.md
      - CHANGELOG.md
      - reference/upgrade-notes.md
      - Operations:
          - operate/platforms.md
          - reference/capacity.md
          - operate/metrics.md
          - reference/permissions.md
          - reference/settings-rollout.md
          - reference/backups.md
          - reference/recovery.md
          - reference/damaged-files.md
          - reference/rate-limits.md
          - reference/usage-report.md
      - Serving:
          - reference/requests.md
          - reference/language-apis.md
          - reference/python-client.md
          - reference/hugging-face-tasks.md
          - reference/model-formats.md
          - reference/tabular-models.md
          - reference/deployments.md
          - reference/downloads.md
          - reference/rollouts.md
          - reference/shadow-evaluation.md
          - reference/autoscaling.md
          - reference/engines.md
          - reference/engine-features.md
          - reference/upstreams.md
          - reference/fallback.md
          - reference/outlier-detection.md
      - Streams:
          - reference/streams.md
          - reference/sensors.md
      - Training:
          - reference/job-file.md
          - reference/training-code.md
          - reference/cells.md
          - reference/statistics.md
          - reference/predict.md
          - reference/warm-start.md
          - reference/model-checks.md
          - reference/job-privacy.md
          - reference/samples.md
          - reference/answers.md
      - Compliance:
          - reference/residency.md
          - reference/privacy-ledger.md
          - reference/erasure.md
      - Development:
          - CONTRIBUTING.md
          - contribute.md
      - Internals:
          - design/architecture.md
          - design/decisions.md
          - design/protocol.md
          - design/egress.md
          - design/sandbox.md
          - design/nat.md
          - design/enrolment.md
          - design/operations.md
          - design/site-changes.md
          - design/cpu-shortage.md
          - design/scaling.md
          - design/requests.md
          - design/transfers.md
          - design/serving.md
          - design/swarm.md
          - design/limits.md
          - design/differences.md
          - design/placement.md
          - design/streams.md
          - design/trained-models.md
          - design/training.md
          - design/splitting-data.md
          - design/learning.md
          - design/datasets.md
          - design/secure-sums.md
          - design/differential-privacy.md
          - design/statistics.md
