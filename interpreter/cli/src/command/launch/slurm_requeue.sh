
# The run directory is on a file system that all machines share. A requeued job keeps its id.
out=@out@
restarts=@restarts@
job=${SLURM_ARRAY_JOB_ID:+${SLURM_ARRAY_JOB_ID}_$SLURM_ARRAY_TASK_ID}
job=${job:-$SLURM_JOB_ID}
failures=$out/@ranks@/failures-$job.${SLURM_RESTART_COUNT:-0}

saved() { grep -oE '"(iteration|evaluated)": *[0-9a-z]+' <"$out/@state@/state.json" | tr -dc 0-9a-z; } 2>/dev/null
# A cancelled job is no longer RUNNING, nor is one that SLURM requeues itself.
can_requeue() { scontrol --oneliner show job "$job" | grep -q 'JobState=RUNNING .* Requeue=1'; }

# Takes one of the requeues that the latest save allows. Each leaves an empty folder.
take_requeue() {
    for number in $(seq "$restarts"); do
        mkdir "$out/@ranks@/requeue-$job-$(saved)-$number" 2>/dev/null && return
    done
    return 1
}

# Prints the job's excluded nodes and the one that most processes blame, if the job can run without them.
nodes_to_avoid() {
    task=$(grep -shxE 'cluster [0-9]+' "$failures"/* | sort | uniq -c | sort -rn | awk 'NR == 1 { print $3 }')
    [ -n "$task" ] || return
    node=$(scontrol show hostnames "$SLURM_JOB_NODELIST" | awk -v task="$task" 'NR == task + 1')
    excluded=$(scontrol --oneliner show job "$job" | sed -n 's/.* ExcNodeList=\([^( ][^ ]*\).*/\1,/p')
    sbatch --test-only --partition="$SLURM_JOB_PARTITION" --exclude="$excluded$node" "$0" >/dev/null 2>&1 &&
        echo "$excluded$node"
}

# srun waits forever for a process whose machine it cannot reach, as long as the controller can.
end_hung_step() {
    until grep -sq ^cluster "$failures"/*; do
        sleep 5
        kill -0 "$step" || return
    done
    sleep 30
    kill -KILL "$step"
}

if [ "$restarts" -gt 0 ] && can_requeue; then
    export RLHF_RELAUNCH=all RLHF_FAILURE_DIR="$failures"
fi
before=$(saved)
@command@ &
step=$!
end_hung_step >/dev/null 2>&1 &
watcher=$!
disown $watcher
# This shell and its later children outlive SIGTERM, which begins a save and also comes with a requeue.
trap '' TERM
wait $step
code=$?
kill $watcher 2>/dev/null
[ $code -ne 0 ] || exit 0

# srun returns the highest exit code, which may be that of a process that it has killed. So the processes' records come first.
avoided=
if grep -sqx program "$failures"/*; then
    exit 1
elif grep -sq ^cluster "$failures"/* || [ $code -eq 75 ] || [ $code -eq 76 ]; then
    code=1
    can_requeue || exit $code
    if ! take_requeue; then
        echo "job $job is not requeued: $restarts requeues saved no new iteration in $out" >&2
        exit $code
    fi
    avoided=$(nodes_to_avoid)
else
    # 130 is the notice or a preemption; other codes above 128 are killed processes.
    [ $code @signal@ ] && can_requeue || exit $code
    if [ "$(saved)" = "$before" ]; then
        echo "job $job is not requeued: it saved no new iteration in $out" >&2
        exit $code
    fi
fi

echo "job $job is requeued, and resumes $out" >&2
scontrol requeue "$job"
# Only a pending job can exclude nodes.
if [ -n "$avoided" ] && scontrol update JobId="$job" ExcNodeList="$avoided"; then
    echo "job $job avoids $avoided" >&2
fi
exit $code
