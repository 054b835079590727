apiVersion: storage.k8s.io/v1
kind: CSIDriver
metadata: {name: scripted.example.org}
spec: {attachRequired: true, fsGroupPolicy: File}
---
apiVersion: storage.k8s.io/v1
kind: StorageClass
metadata: {name: scripted}
provisioner: scripted.example.org
---
apiVersion: apps/v1
kind: DaemonSet
metadata: {name: node}
spec:
  updateStrategy: {type: RollingUpdate}
  selector: {matchLabels: {app: node}}
  template:
    metadata: {labels: {app: node}}
    spec:
      serviceAccountName: node
      containers:
        - name: driver
          image: example.org/scripted-driver:1
          args: [--network, --dir=/state, --node-id=node-1]
          securityContext: {privileged: true}
          volumeMounts:
            - {name: socket, mountPath: /csi}
            - {name: state, mountPath: /state}
            - {name: kubelet, mountPath: /var/lib/kubelet, mountPropagation: Bidirectional}
        - name: registrar
          image: example.org/csi-node-driver-registrar:v2.17.0
          args: [--csi-address=/csi/csi.sock, --kubelet-registration-path=/var/lib/kubelet/plugins/scripted/csi.sock]
          volumeMounts: [{name: socket, mountPath: /csi}, {name: registry, mountPath: /registration}]
      volumes:
        - {name: socket, hostPath: {path: /var/lib/kubelet/plugins/scripted, type: DirectoryOrCreate}}
        - {name: registry, hostPath: {path: /var/lib/kubelet/plugins_registry}}
        - {name: kubelet, hostPath: {path: /var/lib/kubelet}}
        - {name: state, hostPath: {path: /var/lib/cluster/scripted, type: DirectoryOrCreate}}
---
apiVersion: apps/v1
kind: {{ .Values.kind }}
metadata: {name: controller}
spec:
  {{- if eq .Values.kind "StatefulSet" }}
  # Older versions of Kubernetes require this field.
  serviceName: controller
  {{- end }}
  # The old and the new pod run together for this long.
  minReadySeconds: 5
  selector: {matchLabels: {app: controller}}
  template:
    metadata: {labels: {app: controller}}
    spec:
      serviceAccountName: controller
      containers:
        - name: driver
          image: example.org/scripted-driver:1
          args: [--network, --dir=/state]
          readinessProbe: {httpGet: {path: /healthz, port: 9808}, periodSeconds: 1, timeoutSeconds: 5}
          volumeMounts: [{name: socket, mountPath: /csi}, {name: state, mountPath: /state}]
        - name: livenessprobe
          image: example.org/livenessprobe:v2.19.0
          args: [--csi-address=/csi/csi.sock]
          volumeMounts: [{name: socket, mountPath: /csi}]
        {{- range $name, $version := dict "provisioner" "6.4.1" "attacher" "4.13.1" "resizer" "2.3.1" "snapshotter" "8.7.1" }}
        - name: {{ $name }}
          image: {{ $.Values.registry }}/csi-{{ $name }}:v{{ $version }}
          {{- with $.Values.pullPolicy }}
          imagePullPolicy: {{ . }}
          {{- end }}
          args: [--csi-address=$(ADDRESS), --kube-api-qps=50, --leader-election={{ $.Values.leaderElection }}
            {{- with $.Values.flag }}, {{ . }}{{ end }}]
          env: [{name: ADDRESS, value: {{ $.Values.address }}}]
          volumeMounts: [{name: socket, mountPath: /csi}]
        {{- end }}
      volumes:
        - {name: socket, emptyDir: {}}
        - {name: state, hostPath: {path: /var/lib/cluster/scripted, type: DirectoryOrCreate}}
