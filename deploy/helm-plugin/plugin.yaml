# Makes `--post-renderer csi-identity` work in Helm 4, which takes the name of a plugin there. Helm 3 needs no plugin.
apiVersion: v1
type: postrenderer/v1
name: csi-identity
# The plugin works with every version of the binary.
version: 1.0.0
runtime: subprocess
runtimeConfig:
  platformCommand:
    - command: ${HELM_PLUGIN_DIR}/run
