# Written by `rlhf launch kubernetes`: one pod on each machine, which starts its ranks.
apiVersion: v1
kind: Service
metadata:
  name: @name@
spec:
  clusterIP: None
  # The ranks meet before any pod is ready.
  publishNotReadyAddresses: true
  selector:
    job-name: @name@
---
# Ranks trust whoever reaches their ports: only the pods of this job may.
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: @name@
spec:
  podSelector:
    matchLabels:
      job-name: @name@
  policyTypes: ["Ingress"]
  ingress:
    - from:
        - podSelector:
            matchLabels:
              job-name: @name@
---
apiVersion: batch/v1
kind: Job
metadata:
  name: @name@
spec:
  completionMode: Indexed
  completions: @nodes@
  parallelism: @nodes@
  # Replacements for killed pods. Each joins the others when they restart their ranks.
  backoffLimit: @restarts@
@policy@
  template:
    spec:
      automountServiceAccountToken: false
      restartPolicy: Never
      # Time to save after SIGTERM.
      terminationGracePeriodSeconds: @notice@
      # The pod's first process then reaps the workers of lost ranks.
      shareProcessNamespace: true
      subdomain: @name@
      affinity:
        podAntiAffinity:
          requiredDuringSchedulingIgnoredDuringExecution:
            - topologyKey: kubernetes.io/hostname
              labelSelector:
                matchLabels:
                  job-name: @name@
@servers@
      containers:
        - name: rlhf
          image: @image@
          command: @command@
          env:
            - name: RLHF_TASKS
              value: "@nodes@"
            - name: RLHF_MACHINES
              value: "@nodes@"
            - name: RLHF_RELAUNCH
              value: one
            - name: RLHF_MEET
              value: @name@-0.@name@:29500
            # Equal in every pod of this Job; it changes when the Job is recreated.
            - name: RLHF_JOB
              valueFrom:
                fieldRef:
                  fieldPath: metadata.labels['controller-uid']
@settings@
          # Tokens and keys, such as HF_TOKEN.
          envFrom:
            - secretRef:
                name: @name@
                optional: true
          resources:
            # Pods that use more than they request are evicted first. Raise these to what `rlhf plan` forecasts for a host.
            requests:
              cpu: @cpus@
              memory: @memory@Gi
@gpus@
          # Without RDMA, NCCL speaks TCP between machines, which is many times slower. Add your cluster's resource to
          # the limits, such as `rdma/hca: 1`, and:
          # securityContext:
          #   capabilities:
          #     add: ["IPC_LOCK"]
          volumeMounts:
            - name: shared-memory
              mountPath: /dev/shm
@mount@
      volumes:
        - name: shared-memory
          emptyDir:
            medium: Memory
@claim@
