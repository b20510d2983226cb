# Three nodes on Kubernetes, each on a machine of its own. First edit the configuration below, and
# set the image. Then run these commands once, on the machine that will keep ca.key:
#   callring pki init --dir pki --cluster k8s
#   for n in 0 1 2; do callring pki issue --dir pki --name callring-$n --san callring; done
#   kubectl create secret generic callring-cluster --from-file pki/ca.pem --from-file pki/cluster.key
#   kubectl create secret generic callring-nodes $(printf ' --from-file %s' pki/callring-*)
#   kubectl create secret tls callring-tls --cert fullchain.pem --key privkey.pem
#   echo "prometheus $(openssl rand -hex 24) read" > admin.tokens
#   kubectl create secret generic callring-secrets --from-file admin.tokens
#   kubectl apply -f callring.yaml
#
# Add further secret files, such as `users` or a trunk's password, to callring-secrets. After a change
# of the configuration has reached the pods, run: kubectl exec callring-0 -- callring reload --all
#
# Pods use the host's network, because an endpoint sends in-dialog requests to the address that a
# node advertises, and a Service's address translation would hide that address. Each machine needs
# UDP 5060 and 7060, and TCP 5061 and 8060. Endpoints find the machines as they would without
# Kubernetes: through DNS SRV, a SIP load balancer or edge nodes. See docs/topology.md.
apiVersion: v1
kind: ConfigMap
metadata:
  name: callring
  labels: {app: callring}
data:
  # The node's name and its addresses come from the pod's environment.
  callring.toml: |
    [sip]
    certificates = [{ cert = "/etc/callring/tls/tls.crt", key = "/etc/callring/tls/tls.key" }]

    [admin]
    token_file = "/etc/callring/secrets/admin.tokens"

    # Only these sources may call. Replace the addresses and the route with your own.
    [[peer]]
    name = "carrier"
    sources = ["192.0.2.0/24"]

    [[route]]
    match = { peer = "carrier", uri = '^sip:([^@]+)@' }
    to = ["sip:$1@pbx.example.com."]
---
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
    - {name: sips, port: 5061, protocol: TCP}
    - {name: admin, port: 8060, protocol: TCP}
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
      # Public names with two dots or more are not tried in the search domains.
      dnsConfig:
        options: [{name: ndots, value: "2"}]
      automountServiceAccountToken: false
      # Otherwise a Service whose name begins with callring would set CALLRING_ variables.
      enableServiceLinks: false
      affinity:
        podAntiAffinity:
          requiredDuringSchedulingIgnoredDuringExecution:
            - topologyKey: kubernetes.io/hostname
              labelSelector:
                matchLabels: {app: callring}
      # Longer than preStop and SIGTERM need to hand the calls over, and to wait up to 300 s for
      # audio streams and conference rooms.
      terminationGracePeriodSeconds: 330
      # The node's user needs no admin token on the host's loopback. Its ID is therefore not 65534,
      # which many other programs and pods use.
      securityContext:
        runAsNonRoot: true
        runAsUser: 50600
        runAsGroup: 50600
        fsGroup: 50600
        seccompProfile: {type: RuntimeDefault}
      containers:
        - name: callring
          image: callring:latest
          imagePullPolicy: IfNotPresent
          # Kubernetes can neither name a mount after the pod, nor add the brackets that an IPv6
          # address needs before a port.
          command:
            - /bin/sh
            - -c
            - |
              ln -sf /etc/callring/cluster/* /etc/callring/pki/
              ln -sf /etc/callring/node.pem "/etc/callring/pki/$CALLRING_NAME.pem"
              ln -sf /etc/callring/node.key "/etc/callring/pki/$CALLRING_NAME.key"
              case $HOST in *:*) HOST="[$HOST]" ;; esac
              export CALLRING_SIP="${CALLRING_SIP:-udp://$HOST:5060,tls://$HOST:5061}"
              export CALLRING_CLUSTER_LISTEN="${CALLRING_CLUSTER_LISTEN:-$HOST:7060}"
              export CALLRING_ADMIN_LISTEN="${CALLRING_ADMIN_LISTEN:-$HOST:8060}"
              exec callring node
          env:
            # The pod's name is also the name of the node and of its certificate.
            - name: CALLRING_NAME
              valueFrom: {fieldRef: {fieldPath: metadata.name}}
            - name: HOST
              valueFrom: {fieldRef: {fieldPath: status.hostIP}}
            - {name: CALLRING_SEED, value: "callring:7060"}
            - {name: CALLRING_PKI, value: /etc/callring/pki}
            - {name: CALLRING_CONFIG, value: /etc/callring/config/callring.toml}
            - {name: CALLRING_STATE, value: /var/lib/callring}
          ports:
            - {name: sip, containerPort: 5060, hostPort: 5060, protocol: UDP}
            - {name: cluster, containerPort: 7060, hostPort: 7060, protocol: UDP}
            - {name: sips, containerPort: 5061, hostPort: 5061, protocol: TCP}
            - {name: admin, containerPort: 8060, hostPort: 8060, protocol: TCP}
          # The admin interface also listens on the host's loopback, which the kubelet can reach.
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
            # docs/install.md. There is no CPU limit, because a throttled node looks dead.
            limits: {memory: 1Gi}
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          volumeMounts:
            - {name: config, mountPath: /etc/callring/config, readOnly: true}
            - {name: pki, mountPath: /etc/callring/pki}
            - {name: cluster, mountPath: /etc/callring/cluster, readOnly: true}
            # Only the pod's own key is mounted, so that it cannot act as another node.
            - name: nodes
              subPathExpr: $(CALLRING_NAME).key
              mountPath: /etc/callring/node.key
              readOnly: true
            - name: nodes
              subPathExpr: $(CALLRING_NAME).pem
              mountPath: /etc/callring/node.pem
              readOnly: true
            - {name: tls, mountPath: /etc/callring/tls, readOnly: true}
            - {name: secrets, mountPath: /etc/callring/secrets, readOnly: true}
            - {name: state, mountPath: /var/lib/callring}
      # The files of the secrets are owned by root and readable by the pod's group.
      volumes:
        - {name: config, configMap: {name: callring}}
        - {name: pki, emptyDir: {}}
        - {name: cluster, secret: {secretName: callring-cluster, defaultMode: 0440}}
        - {name: nodes, secret: {secretName: callring-nodes, defaultMode: 0440}}
        - {name: tls, secret: {secretName: callring-tls, defaultMode: 0440}}
        - {name: secrets, secret: {secretName: callring-secrets, defaultMode: 0440}}
  # Holds the store, with which calls survive a restart of all pods, and the revocations.
  volumeClaimTemplates:
    - metadata: {name: state}
      spec:
        accessModes: [ReadWriteOnce]
        resources: {requests: {storage: 2Gi}}
