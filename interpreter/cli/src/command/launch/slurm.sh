#!/bin/bash
# Written by `rlhf launch slurm`: one process on each machine, which starts its ranks.
# When one process fails, the others are ended. Each may use all that the job has on its machine.
#SBATCH --job-name=@name@
#SBATCH --nodes=@nodes@
#SBATCH --ntasks-per-node=1
@machine@
@gpus@
@requeue@
@options@
cd @folder@ || exit
@environment@
@servers@
@start@
