# Alert rules for Prometheus; prometheus.yaml beside this file shows how to use them.
# `promtool test rules alerts_test.yaml` tests them.
groups:
  - name: atoll
    rules:
      - alert: AtollSiteGone
        expr: up{job="atoll"} == 0
        for: 3m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} does not respond"
          cause: The machine is off or cut off, or its agent has stopped.
          fix: "`atoll members` at another site tells whether it is gone for the cluster too. At the site: `systemctl status atoll`, then `atoll doctor`."

      - alert: AtollSiteNotReady
        expr: atoll_ready == 0
        for: 3m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} takes no requests"
          cause: It is starting or stopping, or its model workers do not start.
          fix: "`atoll status` there names the reason."

      - alert: AtollSiteCutOff
        expr: atoll_members{state="alive"} < 0.5 * scalar(max(atoll_members{state="alive"}))
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} hears only {{ $value }} sites"
          cause: The network between it and most other sites is cut, or a firewall blocks port 7411.
          fix: "`atoll peers --why` there says what it has tried and what went wrong."

      - alert: AtollRequestsFail
        expr: rate(atoll_errors_total[5m]) / (rate(atoll_requests_total[5m]) > 0.1) > 0.05
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $value | humanizePercentage }} of the requests to {{ $labels.instance }} fail"
          cause: A model fails or is missing, or an application sends wrong requests.
          fix: "`atoll logs SITE` has a line for each request that failed with 500 and above. `nv_inference_request_failure` counts by model, `atoll_application_errors_total` by application."

      - alert: AtollOverloaded
        expr: sum without (application, priority) (rate(atoll_refused_total[5m])) > 0.1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} refuses {{ $value | humanize }} requests a second"
          cause: They would have waited longer than `serving.queue_max_s`, and no other site had room.
          fix: Serve the model at more sites (`atoll model push --replicas`), or give important applications a larger share (`serving.shares`).

      - alert: AtollWorkerCrashes
        expr: increase(atoll_worker_restarts_total[15m]) > 2
        labels: {severity: warning}
        annotations:
          summary: "Model worker {{ $labels.worker }} of {{ $labels.instance }} keeps ending"
          cause: A model crashes it, or the machine lacks memory.
          fix: "`atoll status` names the model; `atoll rollback deployment MODEL` returns to its former version."

      - alert: AtollModelFails
        expr: atoll_model_failing > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.model }} at {{ $labels.served_by }} fails the requests of {{ $labels.instance }}"
          cause: The model or its upstream server responds with errors, or hangs.
          fix: "`atoll model status` says how it fails, and `atoll logs` at the serving site has the errors."

      - alert: AtollUpstreamServerDown
        expr: atoll_upstream_servers_down > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $value }} servers of {{ $labels.model }} at {{ $labels.instance }} are set aside"
          cause: They cannot be reached, respond with errors, or hang.
          fix: "`atoll status` there names each server and its fault."

      - alert: AtollUpstreamDown
        expr: atoll_upstream_down > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "No server of {{ $labels.instance }} has {{ $labels.model }}"
          cause: They cannot be reached, or do not list the model.
          fix: "`atoll status` there names each server and its fault."

      - alert: AtollModelOnCpu
        expr: atoll_worker_fallbacks > 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "{{ $value }} models of {{ $labels.instance }} run on the CPU instead of the GPU"
          cause: The GPU is lost or full, or a library of CUDA is missing.
          fix: "`atoll doctor` there names what is missing, `atoll status` the models."

      - alert: AtollModelCodeCrashes
        expr: increase(atoll_code_process_ends_total[15m]) > 2
        labels: {severity: warning}
        annotations:
          summary: "The code of a model keeps ending at {{ $labels.instance }}"
          cause: It crashes, does not end at the deadline, or needs more than `serving.code.memory_mib`.
          fix: "`atoll status` names the model, and `atoll model logs MODEL` shows what it has printed."

      - alert: AtollTextMemoryFull
        expr: atoll_text_memory_bytes > on (instance, job) group_left () (0.95 * atoll_text_memory_max_bytes)
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "The texts of {{ $labels.model }} fill their memory at {{ $labels.instance }}"
          cause: More or longer texts are generated at once than fit, so further requests wait.
          fix: Raise `serving.text_memory_bytes`, or serve the model at more sites.

      - alert: AtollVersionTakenBack
        expr: atoll_rollout_stage{stage="failed"} == 1
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.model }}:{{ $labels.version }} failed at {{ $labels.instance }}"
          cause: It did not load, crashed, gave wrong results or was too slow, so all sites serve the version before it.
          fix: "`atoll rollout status {{ $labels.model }}` says why. Publish a better version, or try again with `atoll rollout resume --again`."

      - alert: AtollTokensRefused
        expr: sum without (reason) (increase(atoll_turned_away_total[15m])) > 20
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} has turned away {{ $value | humanize }} requests"
          cause: An application has no valid token, or somebody guesses.
          fix: "`atoll logs SITE` names the addresses, and `atoll app token list` shows expired tokens."

      - alert: AtollMachineTooBusy
        expr: histogram_quantile(0.99, rate(atoll_control_loop_lag_seconds_bucket[5m])) > 0.25
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "The agent of {{ $labels.instance }} is late by {{ $value | humanizeDuration }}"
          cause: Other programs take the processor, or the machine swaps. Other sites may then take it for dead.
          fix: Move other programs away, or limit `serving.threads` and `training.threads`.

      - alert: AtollThrottled
        expr: atoll_throttling > 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} gives up work because of heat or power"
          cause: "Its machine is too hot, or draws more than `hardware.power_budget_w`."
          fix: "`atoll status SITE` names the limit. Clean fans and filters, cool the room, or raise the budget."

      - alert: AtollDiskFillsUp
        expr: atoll_disk_free_bytes < 1e9 or predict_linear(atoll_disk_free_bytes[6h], 86400) < 0
        for: 1h
        labels: {severity: warning}
        annotations:
          summary: "The disk of {{ $labels.instance }} is full within a day"
          cause: Models, training jobs or other programs take the space.
          fix: "`atoll blobs list` there shows what models take; `atoll model retire MODEL:VERSION` lets old ones go."

      - alert: AtollModelStoreFull
        expr: atoll_blobs_bytes > 0.95 * (atoll_blobs_bytes_max > 0)
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} has no room for more models"
          cause: They take all of `storage.blob_bytes_max`.
          fix: Raise it, or retire versions that nobody needs (`atoll model retire MODEL:VERSION`).

      - alert: AtollCertificateNotRenewed
        expr: atoll_certificate_expiry_timestamp_seconds - time() < 3 * 86400
        for: 10m
        labels: {severity: critical}
        annotations:
          summary: "The certificate of {{ $labels.instance }} ends in {{ $value | humanizeDuration }}"
          cause: It reaches no issuer. Certificates live for 14 days and are renewed after five.
          fix: "Is an issuer alive (`atoll members`)? `atoll renew` there tries at once and says what went wrong."

      - alert: AtollClockWrong
        expr: abs(atoll_clock_ahead_seconds) > 30
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "The clock of {{ $labels.instance }} differs by {{ $value | humanizeDuration }}"
          cause: It runs no time service, or reaches no time server.
          fix: "`timedatectl status` there. From five minutes on, the site cannot sign changes and certificates fail."
