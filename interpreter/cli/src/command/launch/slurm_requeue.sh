# The run directory is on a file system that all machines share. A requeued job keeps its id.
out=@out@
saved() { grep -oE '"(iteration|evaluated)": *[0-9a-z]+' <"$out/@state@/state.json"; } 2>/dev/null
before=$(saved)
# This shell outlives the save that SIGTERM begins.
trap : TERM
@command@
code=$?
# Only a signal leads to a requeue: 130 is the notice or a preemption, other codes are killed processes.
[ $code @signal@ ] || exit $code
job=${SLURM_ARRAY_JOB_ID:+${SLURM_ARRAY_JOB_ID}_$SLURM_ARRAY_TASK_ID}
job=${job:-$SLURM_JOB_ID}
# A cancelled job is no longer RUNNING, nor is one that SLURM requeues itself.
scontrol --oneliner show job "$job" | grep -q 'JobState=RUNNING .* Requeue=1' || exit $code
if [ "$(saved)" = "$before" ]; then
    echo "job $job is not requeued: it saved no new iteration in $out" >&2
else
    echo "job $job is requeued, and resumes $out" >&2
    scontrol requeue "$job"
fi
exit $code
