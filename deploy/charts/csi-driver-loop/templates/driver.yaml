{{- $pools := include "csi-driver-loop.pools" . | fromJson }}
{{- $followsHost := include "csi-driver-loop.followsHost" . }}
{{- $poolMounts := include "csi-driver-loop.poolMounts" . | fromJsonArray -}}
apiVersion: storage.k8s.io/v1
kind: CSIDriver
metadata:
  name: {{ .Values.driverName }}
  {{- include "csi-driver-loop.metadata" (list .) | nindent 2 }}
spec:
  attachRequired: false
  storageCapacity: true
  fsGroupPolicy: File
  {{- if and .Values.preventPodSchedulingIfMissing (not .Values.sidecars) (semverCompare ">=1.37.0-0" .Capabilities.KubeVersion.Version) }}
  preventPodSchedulingIfMissing: true
  {{- end }}
---
apiVersion: apps/v1
kind: DaemonSet
metadata:
  name: {{ .Release.Name }}
  namespace: {{ .Release.Namespace }}
  {{- include "csi-driver-loop.metadata" (list .) | nindent 2 }}
spec:
  selector:
    matchLabels: {app: {{ .Release.Name }}}
  template:
    metadata:
      {{- include "csi-driver-loop.podMetadata" . | nindent 6 }}
    spec:
      serviceAccountName: {{ .Release.Name }}
      {{- /* Here and for the resources: with `--reuse-values`, the key may be missing. */}}
      {{- with dig "priorityClassName" "system-node-critical" .Values.AsMap }}
      priorityClassName: {{ . }}
      {{- end }}
      {{- with .Values.imagePullSecrets }}
      imagePullSecrets: {{- toYaml . | nindent 8 }}
      {{- end }}
      {{- if and .Values.hostPID (not .Values.sidecars) }}
      hostPID: true
      {{- end }}
      nodeSelector: {{- toYaml .Values.nodeSelector | nindent 8 }}
      {{- $tolerations := .Values.tolerations }}
      {{- with .Values.startupTaint }}
      {{- $tolerations = append ($tolerations | default list) (dict "key" . "operator" "Exists") }}
      {{- end }}
      tolerations: {{- toYaml $tolerations | nindent 8 }}
      securityContext:
        # The sockets and the kubelet's directories belong to root.
        runAsUser: 0
        runAsGroup: 0
        seccompProfile: {type: RuntimeDefault}
      containers:
        - name: driver
          image: {{ include "csi-driver-loop.image" . }}
          args:
            - --name={{ .Values.driverName }}
            - --node-id=$(NODE_NAME)
            - --data-dir={{ .Values.dataDir }}
            {{- range $name, $path := $pools }}
            - {{ printf "--pool=%s=%s" $name $path | quote }}
            {{- end }}
            - --fs-type={{ .Values.storageClass.fsType }}
            {{- if not (kindIs "invalid" .Values.keepFree) }}
            - --keep-free={{ .Values.keepFree }}
            {{- end }}
            {{- if .Values.allowUnsafeFilesystem }}
            - --allow-unsafe-filesystem
            {{- end }}
            {{- /* With the sidecars, the driver does not use the API server. */}}
            {{- if not .Values.sidecars }}
            - --controllers=provisioner,resizer,snapshotter
            {{- if .Values.publishIdentity }}
            - --publish-identity
            {{- end }}
            {{- if .Values.gateOnReadiness }}
            - --gate-on-readiness
            {{- end }}
            {{- with .Values.startupTaint }}
            - --startup-taint={{ . }}
            {{- end }}
            {{- end }}
            - --endpoint=unix:///csi/csi.sock
            - --kubelet-registration-path={{ .Values.kubeletDir }}/plugins/{{ .Values.driverName }}/csi.sock
            - --plugin-registration-path={{ .Values.kubeletDir }}/plugins_registry
            - --register
            - --http-endpoint=:9808
            {{- with get (dict "error" "--quiet" "debug" "--verbose") (.Values.logLevel | default "info") }}
            - {{ . }}
            {{- end }}
          env:
            - name: NODE_NAME
              valueFrom: {fieldRef: {fieldPath: spec.nodeName}}
            # The pod owns the node's CSIStorageCapacity objects, so they are deleted when the node is removed.
            - name: POD_NAME
              valueFrom: {fieldRef: {fieldPath: metadata.name}}
            - name: POD_UID
              valueFrom: {fieldRef: {fieldPath: metadata.uid}}
          ports:
            - {name: http, containerPort: 9808}
          livenessProbe:
            httpGet: {path: /livez, port: http}
            initialDelaySeconds: 5
            timeoutSeconds: 5
          readinessProbe:
            httpGet: {path: /registrationz, port: http}
            timeoutSeconds: 5
          resources: {{- .Values.resources | default (fromYaml "requests: {cpu: 10m, memory: 16Mi}") | toYaml | nindent 12 }}
          securityContext:
            # For loop devices, and for mounts that the kubelet and the pods see
            privileged: true
            readOnlyRootFilesystem: true
          volumeMounts:
            - {name: plugin, mountPath: /csi}
            - {name: kubelet, mountPath: {{ .Values.kubeletDir }}, mountPropagation: Bidirectional}
            {{- if $followsHost }}
            - {name: host-proc, mountPath: /host/proc, readOnly: true}
            {{- else }}
            - name: data
              mountPath: {{ .Values.dataDir }}
              {{- /* Otherwise it brings copies of all volumes' mounts, which stay when these are unmounted. A
              pool's disk may be mounted below it too. */}}
              {{- if or $pools (hasPrefix (printf "%s/" (clean .Values.dataDir | trimSuffix "/")) (clean .Values.kubeletDir)) }}
              mountPropagation: HostToContainer
              {{- end }}
            {{- range $index, $path := $poolMounts }}
            - {name: pools-{{ $index }}, mountPath: {{ quote $path }}, mountPropagation: HostToContainer}
            {{- end }}
            {{- end }}
            - {name: dev, mountPath: /dev}
            {{- if .Values.seLinux }}
            - {name: selinux-config, mountPath: /etc/selinux, readOnly: true}
            - {name: selinux-fs, mountPath: /sys/fs/selinux}
            {{- end }}
        {{- if .Values.sidecars }}
        {{- include "sidecars.containers" . | nindent 8 }}
        {{- end }}
      volumes:
        - name: kubelet
          hostPath: {path: {{ .Values.kubeletDir }}, type: Directory}
        - name: plugin
          hostPath: {path: {{ .Values.kubeletDir }}/plugins/{{ .Values.driverName }}, type: DirectoryOrCreate}
        {{- if $followsHost }}
        - name: host-proc
          # The driver opens the pools through the node's /proc, and so sees later mounts and unmounts.
          hostPath: {path: /proc, type: Directory}
        {{- else }}
        - name: data
          hostPath: {path: {{ .Values.dataDir }}, type: DirectoryOrCreate}
        {{- range $index, $path := $poolMounts }}
        - name: pools-{{ $index }}
          hostPath: {path: {{ quote $path }}, type: DirectoryOrCreate}
        {{- end }}
        {{- end }}
        - name: dev
          # New loop devices do not appear in the container's own /dev.
          hostPath: {path: /dev, type: Directory}
        {{- if .Values.seLinux }}
        - name: selinux-config
          hostPath: {path: /etc/selinux, type: Directory}
        - name: selinux-fs
          hostPath: {path: /sys/fs/selinux, type: Directory}
        {{- end }}
