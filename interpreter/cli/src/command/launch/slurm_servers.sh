# Inference servers, on the last GPUs of every machine. One that exits is started again; all end with the job.
serve() { # port, its GPUs among those of the machine, command
    srun --overlap --cpu-bind=none --kill-on-bad-exit=0 bash -c '
        export CUDA_VISIBLE_DEVICES=$(cut -d, -f"$1" <<<"$CUDA_VISIBLE_DEVICES")
        for _ in $(seq 0 @restarts@); do bash -c "$2"; done' serve "$2" "$3" &
    for host in @hosts@; do RLHF_SERVERS+=" http://$host:$1"; done
}
export RLHF_SERVERS=
@calls@
