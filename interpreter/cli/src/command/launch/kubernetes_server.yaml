        # A sidecar: it is restarted when it exits, and ends with the run.
        - name: server-@port@
          restartPolicy: Always
          image: @image@
          command: @command@
          env:
@settings@
          envFrom:
            - secretRef:
                name: @name@
                optional: true
          resources:
            limits:
              nvidia.com/gpu: @gpus@
          volumeMounts:
            - name: shared-memory
              mountPath: /dev/shm
@mount@
