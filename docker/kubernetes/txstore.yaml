# Runs three hosts as a StatefulSet (docs/how-to/install.md). Build the image from docker/Dockerfile.
apiVersion: v1
kind: Service
metadata:
  name: txstore-hosts
spec:
  clusterIP: None
  # The hosts must find each other in order to become ready.
  publishNotReadyAddresses: true
  selector: {app.kubernetes.io/name: txstore}
  ports:
    - {name: agent, port: 7100}
    - {name: node, port: 7101}
---
apiVersion: v1
kind: Service
metadata:
  name: txstore
spec:
  selector: {app.kubernetes.io/name: txstore}
  ports:
    - {name: web, port: 443, targetPort: web}
    - {name: sql, port: 5432, targetPort: sql}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: txstore
spec:
  maxUnavailable: 1
  selector:
    matchLabels: {app.kubernetes.io/name: txstore}
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: txstore
spec:
  serviceName: txstore-hosts
  replicas: 3
  # After an outage, no host becomes ready before a second one runs.
  podManagementPolicy: Parallel
  minReadySeconds: 30
  selector:
    matchLabels: {app.kubernetes.io/name: txstore}
  template:
    metadata:
      labels: {app.kubernetes.io/name: txstore}
    spec:
      automountServiceAccountToken: false
      enableServiceLinks: false
      # The pod's first process then reaps orphaned ones.
      shareProcessNamespace: true
      affinity:
        podAntiAffinity:
          requiredDuringSchedulingIgnoredDuringExecution:
            - topologyKey: kubernetes.io/hostname
              labelSelector:
                matchLabels: {app.kubernetes.io/name: txstore}
      securityContext:
        runAsNonRoot: true
        runAsUser: 10001
        fsGroup: 10001
        fsGroupChangePolicy: OnRootMismatch
        seccompProfile: {type: RuntimeDefault}
      containers:
        - name: txstore
          image: txstore
          imagePullPolicy: IfNotPresent
          # Once the Secret txstore-join exists, a first pod with an empty volume joins instead of creating a cluster.
          # The output of `init` has a token, which must not get into the pod's log.
          command:
            - sh
            - -ec
            - |
              command=join
              if [ "$POD" = txstore-0 ] && [ -z "$TXSTORE_JOIN_TOKEN" ]; then command=init; fi
              python manage.py $command --no-start --address "$POD.txstore-hosts.$NAMESPACE.svc" \
                --name txstore --name "txstore.$NAMESPACE.svc" >/dev/null
              exec python manage.py up
          envFrom:
            - secretRef: {name: txstore-settings, optional: true}
          env:
            - {name: TXSTORE_HOME, value: /var/lib/txstore/data}
            - {name: TXSTORE_SECRETS, value: ""}
            - name: TXSTORE_JOIN_TOKEN
              valueFrom: {secretKeyRef: {name: txstore-join, key: token, optional: true}}
            - name: POD
              valueFrom: {fieldRef: {fieldPath: metadata.name}}
            - name: NAMESPACE
              valueFrom: {fieldRef: {fieldPath: metadata.namespace}}
          ports:
            - {name: agent, containerPort: 7100}
            - {name: node, containerPort: 7101}
            - {name: web, containerPort: 8000}
            - {name: sql, containerPort: 5433}
          readinessProbe:
            httpGet:
              scheme: HTTPS
              port: web
              path: /readyz
              httpHeaders: [{name: Host, value: 127.0.0.1}]
            periodSeconds: 2
            timeoutSeconds: 3
            failureThreshold: 2
          resources:
            requests: {cpu: "2", memory: 2Gi}
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          volumeMounts:
            - {name: data, mountPath: /var/lib/txstore}
            - {name: tmp, mountPath: /tmp}
      volumes:
        - {name: tmp, emptyDir: {}}
  volumeClaimTemplates:
    - metadata: {name: data}
      spec:
        accessModes: [ReadWriteOnce]
        resources:
          requests: {storage: 20Gi}
