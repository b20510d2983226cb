# Three nodes on Kubernetes. Run these commands once, on the machine that will keep ca.key:
#   callring pki init --dir pki --cluster k8s
#   for n in 0 1 2; do callring pki issue --dir pki --name callring-$n; done
#   kubectl create secret generic callring-pki $(ls pki | grep -v ca.key | sed 's,.*,--from-file=pki/&,')
#   kubectl apply -f callring.yaml
#
# Pods use the host's network, because an endpoint sends in-dialog requests to the address that a
# node advertises, and a Service's address translation would hide that address. Each machine runs one
# pod, on UDP 5060 and 7060. Endpoints find the machines as they would without Kubernetes: through
# DNS SRV, a SIP load balancer or edge nodes. See docs/topology.md.
apiVersion: v1
kind: Service
metadata:
  name: callring
  labels: {app: callring}
spec:
  # A headless Service that is the seed: its name resolves to all pods, including starting ones.
  clusterIP: None
  publishNotReadyAddresses: true
  selector: {app: callring}
  ports:
    - {name: cluster, port: 7060, protocol: UDP}
    - {name: sip, port: 5060, protocol: UDP}
---
# Evict one pod at a time, so that the cluster can restore its replicas in between.
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: callring
spec:
  maxUnavailable: 1
  selector:
    matchLabels: {app: callring}
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: callring
  labels: {app: callring}
spec:
  replicas: 3
  serviceName: callring
  # Start all pods together, so that none waits for another after a complete outage.
  podManagementPolicy: Parallel
  selector:
    matchLabels: {app: callring}
  template:
    metadata:
      labels: {app: callring}
    spec:
      hostNetwork: true
      dnsPolicy: ClusterFirstWithHostNet
      affinity:
        podAntiAffinity:
          requiredDuringSchedulingIgnoredDuringExecution:
            - topologyKey: kubernetes.io/hostname
              labelSelector:
                matchLabels: {app: callring}
      # Longer than preStop and SIGTERM need to hand the calls over.
      terminationGracePeriodSeconds: 30
      securityContext:
        runAsNonRoot: true
        runAsUser: 65534
        runAsGroup: 65534
        fsGroup: 65534
      containers:
        - name: callring
          image: callring:latest
          imagePullPolicy: IfNotPresent
          # An IPv6 address needs brackets before a port, and Kubernetes cannot add them.
          command:
            - /bin/sh
            - -c
            - |
              case $HOST in *:*) HOST="[$HOST]" ;; esac
              export CALLRING_SIP="${CALLRING_SIP:-udp://$HOST:5060}"
              export CALLRING_CLUSTER_LISTEN="${CALLRING_CLUSTER_LISTEN:-$HOST:7060}"
              exec callring node
          env:
            # The pod's name is also the name of the node and of its certificate.
            - name: CALLRING_NAME
              valueFrom: {fieldRef: {fieldPath: metadata.name}}
            - name: HOST
              valueFrom: {fieldRef: {fieldPath: status.hostIP}}
            - {name: CALLRING_SEED, value: "callring:7060"}
            - {name: CALLRING_PKI, value: /pki}
          ports:
            - {name: sip, containerPort: 5060, hostPort: 5060, protocol: UDP}
            - {name: cluster, containerPort: 7060, hostPort: 7060, protocol: UDP}
          # The admin interface listens on the host's loopback, which the kubelet can reach.
          readinessProbe:
            httpGet: {host: 127.0.0.1, port: 8060, path: /readyz}
            periodSeconds: 2
          livenessProbe:
            httpGet: {host: 127.0.0.1, port: 8060, path: /healthz}
            initialDelaySeconds: 10
            periodSeconds: 5
          lifecycle:
            # Hand the calls over before the container is stopped.
            preStop:
              exec: {command: [callring, leave]}
          resources:
            requests: {cpu: "1", memory: 1Gi}
            # The node reads this limit, and rejects new calls before it is reached. See
            # docs/sizing.md. There is no CPU limit, because a throttled node looks dead.
            limits: {memory: 1Gi}
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          volumeMounts:
            - {name: pki, mountPath: /pki, readOnly: true}
      volumes:
        - name: pki
          # Owned by root and readable by the pod's group.
          secret: {secretName: callring-pki, defaultMode: 0440}
