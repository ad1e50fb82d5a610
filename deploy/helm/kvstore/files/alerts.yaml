# Prometheus rules for one cluster. Scrape every master and node.
# Each cause of the masters' verdict (kvstore_health_problem) fires one alert. Some alerts first read
# the daemon's own metric for the same fault, which also covers a node without a master.
groups:
  - name: kvstore
    rules:
      - alert: KvstoreNoLeader
        expr: max(kvstore_master_leads) == 0 or absent(kvstore_master_leads)
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "No master leads, so lost replicas are not restored. Check the masters and etcd."
      - alert: KvstoreDaemonDown
        # A target is ours by its job's name, or by what it has served. The alert's own series keeps
        # that known for as long as the target is down.
        expr: >-
          up{job=~".*kvstore.*"} == 0
          or up == 0 and on (job, instance) (
          last_over_time({__name__=~"kvstore_node_build_info|kvstore_master_build_info|kvstore_conductor_requests_total"}[1h])
          or last_over_time(ALERTS{alertname="KvstoreDaemonDown"}[1h]))
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "The daemon {{ $labels.instance }} does not answer. Start it, or remove it from the targets."
      - alert: KvstoreStateUnavailable
        expr: kvstore_master_state_up == 0
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "The master {{ $labels.instance }} cannot reach etcd or write its state file."
      - alert: KvstoreNodeSilent
        # While a master leads, only its view counts, as in kvstore stat.
        expr: >-
          max by (node) (label_replace(kvstore_health_problem{cause="node_silent"}, "node", "$1", "subject", "(.*)")
          unless on (job, instance) (kvstore_master_leads == 0 and on () max(kvstore_master_leads) == 1))
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "The node {{ $labels.node }} does not report."
      - alert: KvstoreNodeWithoutMaster
        expr: kvstore_node_master_up == 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "The node {{ $labels.instance }} reaches no master."
      - alert: KvstoreDiskOff
        expr: >-
          kvstore_node_ssd_disks_off > 0
          or on () max by (instance) (label_replace(kvstore_health_problem{cause="disk_off"}, "instance", "$1", "subject", "(.*)"))
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "A disk of {{ $labels.instance }} has failed or is missing. The node's log names it."
      - alert: KvstoreCorruptBlocks
        expr: >-
          increase(kvstore_node_corrupt_total[5m]) > 0
          or on () max by (instance) (label_replace(kvstore_health_problem{cause="corrupt_blocks"}, "instance", "$1", "subject", "(.*)"))
        for: 0m
        labels: {severity: warning}
        annotations:
          summary: "Memory or a disk of {{ $labels.instance }} has damaged blocks, which were dropped."
      - alert: KvstoreShortOfReplicas
        expr: >-
          max by (node) (label_replace(kvstore_health_problem{cause="replicas_missing"}, "node", "$1", "subject", "(.*)")
          and on (job, instance) kvstore_master_leads == 1)
        for: 30m
        labels: {severity: warning}
        annotations:
          summary: "Blocks of {{ $labels.node }} stay under-replicated. Their copies may fail, or no other node may be left."
      - alert: KvstoreDisksBehind
        expr: rate(kvstore_node_ssd_passed_over_total[10m]) > 0
        for: 30m
        labels: {severity: info}
        annotations:
          summary: "The disks of {{ $labels.instance }} are slower than its eviction."
      - alert: KvstorePinsRefused
        expr: increase(kvstore_node_pins_refused_total[5m]) > 0
        for: 0m
        labels: {severity: info}
        annotations:
          summary: "A tenant has pinned all that it may on {{ $labels.instance }}."
      - alert: KvstoreCallersRefused
        expr: rate(kvstore_node_refused_total[5m]) > 0.1 or rate(kvstore_master_refused_total[5m]) > 0.1
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} refuses callers, for their token or their number. Its log names them."
      - alert: KvstoreNodeMissesAMaster
        expr: >-
          kvstore_node_masters_up < scalar(count(kvstore_master_leads))
          or on () max by (instance) (label_replace(kvstore_health_problem{cause="master_behind"}, "instance", "$1", "subject", "(.*)"))
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "Some node reaches only some of the masters. Check {{ $labels.instance }}."
      - alert: KvstoreSsdTierOff
        expr: kvstore_node_ssd_disks > 0 and kvstore_node_ssd_on == 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "The SSD tier of {{ $labels.instance }} has failed, or waits for a master or etcd."
      - alert: KvstoreSsdWear
        # Set the bound to your drives' rating, times their size over --ssd-capacity.
        expr: rate(kvstore_node_ssd_written_bytes_total[6h]) * 86400 / kvstore_node_ssd_capacity_bytes > 3
        for: 1h
        labels: {severity: warning}
        annotations:
          summary: "The SSDs of {{ $labels.instance }} take more than 3 drive writes a day. --ssd-write-budget bounds that."
      - alert: KvstoreNodeSlow
        expr: >-
          max by (node) (label_replace(kvstore_health_problem{cause="node_slow"}, "node", "$1", "subject", "(.*)"))
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "Clients find the node {{ $labels.node }} slow, and avoid it. Check its NIC and its disks."
      - alert: KvstorePathDown
        expr: kvstore_node_path_down == 1
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "Clients cannot reach {{ $labels.instance }} at {{ $labels.path }}, and use its other NICs. Check that link."
      - alert: KvstoreEvictsYoungBlocks
        expr: >-
          sum(rate(kvstore_missed_tokens_total{cause=~"evicted_dram|evicted_ssd|refused_ssd"}[15m]))
          / (sum(rate(kvstore_missed_tokens_total[15m])) + sum(rate(kvstore_hit_tokens_total[15m]))) > 0.1
          unless on () min(kvstore_member_eviction_age_seconds) > 600
        for: 30m
        labels: {severity: warning}
        annotations:
          summary: "Over a tenth of the prompt tokens miss because young blocks were evicted. kvstore plan says what more memory would buy."
      - alert: KvstoreNoNodes
        expr: max by (subject) (kvstore_health_problem{cause="no_nodes"}) == 1
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: "No node serves, so every prompt misses."
      - alert: KvstoreTwoLeaders
        expr: max(kvstore_health_problem{cause="two_leaders"}) == 1
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "Several masters lead and share no state, so removed blocks can come back. Give them the same --etcd."
      - alert: KvstorePutsFail
        expr: count(max by (subject) (kvstore_health_problem{cause="puts_failing"}) == 1)
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "Puts to {{ $value }} of the nodes keep failing. kvstore stat names them, and the clients' errors may have the cause."
      - alert: KvstoreLoadsFail
        expr: count(max by (subject) (kvstore_health_problem{cause="loads_failing"}) == 1)
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "Loads from {{ $value }} of the nodes keep failing. kvstore stat names them, and the clients' errors may have the cause."
      - alert: KvstorePutsNotKept
        expr: max by (subject) (kvstore_health_problem{cause="puts_not_kept"}) == 1
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "The node {{ $labels.subject }} refuses most puts, or evicts them at once. kvstore stat says if pins fill it."
      - alert: KvstoreSsdKeepsNothing
        expr: max by (subject) (kvstore_health_problem{cause="ssd_not_kept"}) == 1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "The SSD tier of {{ $labels.subject }} takes almost none of the evicted blocks."
      - alert: KvstoreRestartOverdue
        expr: max by (subject) (kvstore_health_problem{cause="restart_overdue"}) == 1
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "The node {{ $labels.subject }} has not finished its restart. Its log says why."
      - alert: KvstoreNodesCrash
        # A standby that was cut off may have missed that a node announced its end.
        expr: >-
          max by (subject) (kvstore_health_problem{cause="node_crashed"}
          and on (job, instance) kvstore_master_leads == 1)
        for: 0m
        labels: {severity: warning}
        annotations:
          summary: "The node {{ $labels.subject }} has crashed, and lost the blocks in its DRAM. Look for the OOM killer."
      - alert: KvstoreNodeUnreachable
        expr: count(max by (subject) (kvstore_health_problem{cause="node_unreachable"}) == 1)
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "Some clients cannot reach {{ $value }} of the nodes, which kvstore stat names. A single client's network may be the cause."
      - alert: KvstoreNodesLost
        expr: max(kvstore_health_problem{cause="nodes_lost"}) == 1
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "Silent nodes have expired in the last hour, and were not replaced. kvstore stat counts them."
      - alert: KvstoreRemovalsFail
        # Each failure is a problem for only 20 s, and a client may call less often.
        expr: max(max_over_time(kvstore_health_problem{cause="removals_failing"}[2m])) == 1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "Removals and upserts keep failing. The clients' errors have the cause."
      - alert: KvstoreDiskFull
        expr: max by (subject) (kvstore_health_problem{cause="disk_full"}) == 1
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "The file system of an SSD folder of {{ $labels.subject }} is full. Free some space there."
      - alert: KvstoreMasterSilent
        expr: max by (subject) (kvstore_health_problem{cause="master_silent"}) == 1
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "The master {{ $labels.subject }} has crashed or lost etcd, so there is one standby fewer."
      - alert: KvstoreMixedVersions
        expr: max by (subject) (kvstore_health_problem{cause="mixed_versions"}) == 1
        for: 4h
        labels: {severity: info}
        annotations:
          summary: "{{ $labels.subject }} runs another version than the rest. Finish the upgrade or the rollback."
