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
# At the time limit, or if the node that runs this script fails, the job is requeued and resumes.
# The working directory must be on a shared file system with flock support (on Lustre, the mount
# option flock).
set -euo pipefail

exec plurix run --requeue "$@"
