# Settings of `csi-identity serve --config FILE`, as YAML or JSON. Flags override them.
# Changes apply without a restart.
# `csi-identity agent` reads checks, gate_on_readiness, publish_identity and startup_taint.
# Quote text that looks like a number. Durations need a unit: 500ms, 5s, 2m, 1h.

# The socket to listen on.
endpoint: unix:///run/csi/csi.sock

# What GetPluginInfo returns.
plugin_info:
  name: disk.example.org      # at most 63 letters, digits, '-' and '.'
  vendor_version: "1.2.3"
  manifest:                   # optional, only informational
    url: https://disk.example.org

# What GetPluginCapabilities returns. List what all instances of the driver can do together.
plugin_capabilities:
  capabilities:
    - {service: {type: CONTROLLER_SERVICE}}
    - {service: {type: NODE_SERVICE}}       # never sent: CSI has no capability for csi.v1.Node
    # Some nodes cannot reach some volumes. Needs node.accessible_topology.
    - {volume_accessibility_constraints: {required: true}}
    # ONLINE: volumes can be expanded while they are in use. OFFLINE: only while they are not.
    - {volume_expansion: {type: ONLINE}}
    # The name of a service is enough: GROUP_CONTROLLER_SERVICE, SNAPSHOT_METADATA_SERVICE.

# What NodeGetInfo returns. Leave it out if this instance does not serve a node.
node:
  node_id: node-1             # as the driver's Controller service knows the node
  max_volumes_per_node: 16    # 0 for no limit
  accessible_topology:
    segments:
      topology.disk.example.org/zone: z1

# What the driver depends on. The driver is ready while all checks pass. Each check has one of
# tcp, http, exec, path, mount, grpc and any_of. The first check shows the defaults of the other keys.
# Addresses, URLs and paths can contain environment variables, written as $(NAME).
checks:
  - name: array
    tcp: "array.example.org:3260"
    interval: 5s
    timeout: 5s
    failure_threshold: 3      # failures in a row until the check fails
    success_threshold: 1      # successes in a row until it passes again
    on_failure: not_ready     # Probe returns ready=false; a restart would not help

  - name: management
    http: {url: "http://array.example.org:8080/health", status: 200, body: "ok"}

  - name: api
    any_of:                   # at least one entry must pass
      - http:
          url: https://192.0.2.10:8088/health
          ca_file: /etc/array/ca.crt      # or relative to this file; the system's CAs by default
          server_name: array.example.org  # the host of the URL by default
      - http: {url: "https://192.0.2.11:8088/health", insecure_skip_verify: true}

  - name: archive
    tcp: "archive.example.org:3260"
    on_failure: degraded      # one of several backends: the driver stays ready

  - name: database
    exec: [pg_isready, "-q"]  # runs without a shell and has to exit with 0
    on_failure: error         # Probe fails with NOT_READY, and /livez too: a restart may help
    interval: 30s
    timeout: 10s

  - name: device
    path: /dev/fuse

  - name: pool
    mount: {path: /var/lib/pool, fs_type: xfs}

  - name: backend
    grpc:
      endpoint: unix:///run/backend/csi.sock
      service: health                    # grpc.health.v1; or csi, the default, for Probe
      health_service: csi.v1.Controller  # the whole server by default

# A fixed result for Probe, instead of checks:
# probe: {ready: true}

# Probe fails if the driver is still starting after this time. No limit by default.
startup_timeout: 2m

# What Probe returns until the driver is ready for the first time: not_ready makes callers wait,
# and error makes the upstream sidecars exit.
while_starting: not_ready

# While the driver is not ready, `serve` rejects storage calls, and an agent's controllers pause.
gate_on_readiness: false

# For an agent that registers the driver: publish version and readiness in the CSINode, and remove
# a taint once the driver is registered and ready.
publish_identity: false
# startup_taint: disk.example.org/not-ready

# Who may connect.
socket:
  mode: "0660"                # octal and quoted; 0600 by default
  group: 1000                 # ID of a group
  allow_uids: [0, 1000]       # IDs of users; all users by default
