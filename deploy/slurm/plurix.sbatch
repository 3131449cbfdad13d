#!/bin/bash
#SBATCH --job-name=plurix
#SBATCH --nodes=4
#SBATCH --time=01:00:00
#SBATCH --no-kill
#SBATCH --requeue
#SBATCH --open-mode=append
# Usage: sbatch deploy/slurm/plurix.sbatch [options of plurix run] PROGRAM [ARGUMENTS]
#
# Runs PROGRAM on all nodes of the allocation. With --no-kill, the job survives the loss of a node.
# If the node that runs this script fails, Slurm requeues the job, which resumes from HEAP. HEAP
# must be on a shared file system with flock support (on Lustre, the mount option flock). To resume
# after the time limit, submit the job again with the same HEAP. If a checkpoint takes longer than
# 30 s, start the final one earlier, for example with sbatch --signal=B:TERM@300.
set -euo pipefail

exec plurix run --dir "${HEAP:-$PWD/heap-$SLURM_JOB_ID}" "$@"
