# A CSI driver on every node, with csi-identity instead of node-driver-registrar and livenessprobe.
#
# The driver here is csi-identity itself, which has no volumes. docs/guides/agent.md shows how to name the objects after
# your driver, create their namespace, and put your driver into the container "driver". controller.yaml has the
# controller pods.
#
# csi-identity:dev is a placeholder. docs/guides/install.md shows how to build the image, and which name to use.
apiVersion: storage.k8s.io/v1
kind: CSIDriver
metadata:
  name: disk.example.org
spec:
  # Set this to true if the driver implements ControllerPublishVolume.
  attachRequired: false
  podInfoOnMount: false
  # The kubelet gives a volume's files to the pod's fsGroup. Set this to None if chown is forbidden or too slow.
  # Delete this line if pods with different fsGroups share a volume, because each new pod would take its files over.
  fsGroupPolicy: File
---
# This quota limits nothing. Without it, clusters such as GKE refuse these PriorityClasses outside kube-system.
apiVersion: v1
kind: ResourceQuota
metadata:
  name: disk-example-org-critical-pods
  namespace: disk-example-org
spec:
  scopeSelector:
    matchExpressions:
      - {scopeName: PriorityClass, operator: In, values: [system-node-critical, system-cluster-critical]}
---
# This account has no permissions unless you apply node-rbac.yaml.
apiVersion: v1
kind: ServiceAccount
metadata:
  name: disk-example-org-node
  namespace: disk-example-org
---
apiVersion: apps/v1
kind: DaemonSet
metadata:
  name: disk-example-org-node
  namespace: disk-example-org
spec:
  # Keep the default maxSurge of 0, because the old and the new pod cannot share the driver's socket.
  selector:
    matchLabels: {app: disk-example-org, component: node}
  template:
    metadata:
      labels: {app: disk-example-org, component: node}
    spec:
      serviceAccountName: disk-example-org-node
      automountServiceAccountToken: false
      # If the kernel connects to the storage, as for NFS, SMB or Ceph, enable both lines. Otherwise the mounts hang
      # when this pod is replaced. This pod then evicts a pod of lower priority that has the host's port 21808, so
      # choose a free port in the first step of the guide.
      # hostNetwork: true
      # dnsPolicy: ClusterFirstWithHostNet
      priorityClassName: system-node-critical
      nodeSelector: {kubernetes.io/os: linux}
      tolerations:
        - operator: Exists
      securityContext:
        # The kubelet's directories belong to root.
        runAsUser: 0
        runAsGroup: 0
        seccompProfile: {type: RuntimeDefault}
        # On nodes with SELinux, the agent needs this to reach the kubelet's directories and a privileged driver.
        # This setup is untested.
        # seLinuxOptions: {type: spc_t}
      containers:
        - name: driver
          image: csi-identity:dev
          args:
            - serve
            - --endpoint=unix:///csi/csi.sock
            - --name=disk.example.org
            - --vendor-version=1.2.3
            - --node-id=$(NODE_NAME)
          env:
            - name: NODE_NAME
              valueFrom: {fieldRef: {fieldPath: spec.nodeName}}
          # The agent serves these probes. That works because the containers of a pod share one IP address.
          # /livez fails if the driver's Probe hangs. If Probe calls the storage backend, an outage can restart the
          # driver on every node. For such a driver, see docs/guides/readiness.md#health-endpoints.
          startupProbe:
            httpGet: {path: /livez, port: 21808}
            periodSeconds: 2
            failureThreshold: 150
            timeoutSeconds: 5 # longer than the agent's --probe-timeout
          livenessProbe:
            httpGet: {path: /livez, port: 21808}
            timeoutSeconds: 5
          resources:
            requests: {cpu: 5m, memory: 8Mi}
            limits: {memory: 32Mi}
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          volumeMounts:
            - {name: plugin, mountPath: /csi}
        - name: agent
          image: csi-identity:dev
          args:
            - agent
            - --endpoint=/csi/csi.sock
            # The same socket, as the kubelet sees it
            - --kubelet-registration-path=/var/lib/kubelet/plugins/disk.example.org/csi.sock
            - --http-endpoint=:21808
            # These flags need their rules in node-rbac.yaml, and automountServiceAccountToken: true above.
            # - --publish-identity
            # - --startup-taint=disk.example.org/not-ready
          env:
            - name: NODE_NAME
              valueFrom: {fieldRef: {fieldPath: spec.nodeName}}
            - name: POD_NAME
              valueFrom: {fieldRef: {fieldPath: metadata.name}}
          ports:
            - {name: http, containerPort: 21808}
          # An update stops at the first node where the driver is not registered.
          readinessProbe:
            httpGet: {path: /registrationz, port: http}
            timeoutSeconds: 5
          resources:
            requests: {cpu: 5m, memory: 8Mi}
            limits: {memory: 32Mi}
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          volumeMounts:
            - {name: plugin, mountPath: /csi}
            - {name: registration, mountPath: /registration}
      volumes:
        - name: plugin
          hostPath: {path: /var/lib/kubelet/plugins/disk.example.org, type: DirectoryOrCreate}
        - name: registration
          # This directory is not created. If it is missing, the kubelet has another root directory.
          hostPath: {path: /var/lib/kubelet/plugins_registry, type: Directory}
        # A driver that mounts volumes needs these two.
        - name: kubelet
          hostPath: {path: /var/lib/kubelet}
        - name: devices
          hostPath: {path: /dev}
