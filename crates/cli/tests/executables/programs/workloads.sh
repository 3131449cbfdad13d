#!/bin/bash
# Usage: workloads.sh NAME SIZE
#
# Each workload computes for a few seconds per SIZE, and prints a line for each unit of work. The
# file `progress` gets the time of each line, so a unit that is repeated has a new time there.
set -euo pipefail
size=$2
# Debian's Python sees Debian's modules.
export PATH=/usr/bin:/bin OMP_NUM_THREADS=1 OPENBLAS_NUM_THREADS=1 LC_ALL=C
unset TMPDIR

run_steps() {
    local parts=$(seq $((size * 10))) it
    for it in $parts; do seq "$it" 400000 | gzip -n >"$it.gz" && echo; done
    for it in $parts; do zcat "$it.gz" | timeout 100 sort -r | cksum >>sums && echo; done
    for it in $parts; do xz -1 < <(zcat "$it.gz") | cksum >>sums && rm "$it.gz" && echo; done
}

run_bwa() {
    python3 - $((size * 30000)) <<'END'
import random, sys
random.seed(1)
genome = "".join(random.choices("ACGT", k=200_000))
print(f">genome\n{genome}", file=open("genome.fa", "w"))
with open("reads.fa", "w") as reads:
    for number in range(int(sys.argv[1])):
        at = random.randrange(len(genome) - 300)
        print(f">{number}\n" + genome[at:at + 250].replace("ACG", "AG"), file=reads)
END
    bwa index genome.fa
    { bwa mem -t 2 -K 200000 genome.fa reads.fa | samtools sort -m 4M -o sorted.bam; } 2>&1 |
        grep --line-buffered Processed
}

run_make() {
    for it in $(seq $((size * 40))); do
        seq 25 | sed "s/.*/int f${it}_&(int n) { int s = 1; while (n--) s += s % (n + &); return s; }/" >"$it.c"
    done
    printf 'all.so: $(patsubst %%.c,%%.o,$(wildcard *.c))\n\tcc -shared -o $@ $^\n' >Makefile
    make -j2 CFLAGS=-O3
}

run_pool() {
    python3 -u - $((size * 60)) <<'END'
import multiprocessing, sys
def work(seed):
    with count.get_lock():
        count.value += 1
    return sum(it * it % (seed + 2) for it in range(1_200_000))
count = multiprocessing.Value("i")
with multiprocessing.Pool(2) as pool, open("result", "w") as result:
    for value in pool.imap(work, range(int(sys.argv[1]))):
        print(value, file=result)
        print()
    print(count.value, file=result)
END
}

run_sklearn() {
    # joblib passes arrays of more than 1 MB to its workers as files in /dev/shm.
    PYTHONUNBUFFERED=1 python3 - $((size * 40)) <<'END'
import sys
from sklearn import datasets, model_selection, tree
x, y = datasets.make_classification(8000, 20, random_state=1)
model = tree.DecisionTreeClassifier(max_depth=6, random_state=1)
scores = model_selection.cross_val_score(model, x, y, cv=int(sys.argv[1]), n_jobs=2, verbose=2)
scores.tofile("result")
END
}

run_asyncio() {
    python3 -u - $((size * 50)) <<'END'
import asyncio, hashlib, sys
async def serve(reader, writer):
    while request := await reader.readline():
        key = await asyncio.to_thread(hashlib.pbkdf2_hmac, "sha1", request, b"", 20_000)
        await asyncio.sleep(0.04)
        writer.write(key.hex().encode() + b"\n")
async def main():
    server = await asyncio.start_server(serve, "127.0.0.1")
    reader, writer = await asyncio.open_connection(*server.sockets[0].getsockname())
    writer.write(b"first\nsecond\n")
    with open("result", "wb") as result:
        for _ in range(int(sys.argv[1])):
            result.write(reply := await reader.readline())
            writer.write(reply)
            print()
asyncio.run(main())
END
}

run_lammps() {
    cat >melt.in <<END
lattice fcc 0.8442
region box block 0 20 0 20 0 20
create_box 1 box
create_atoms 1 box
mass 1 1.0
velocity all create 3.0 87287 loop geom
pair_style lj/cut 2.5
pair_coeff 1 1 1.0 1.0 2.5
fix 1 all nve
thermo 5
thermo_modify flush yes
run $((size * 250))
write_dump all atom result modify sort id
END
    OMPI_MCA_mpi_yield_when_idle=1 ${launch:-mpirun -np 2 --oversubscribe --bind-to none} lmp -in melt.in -log none |
        grep --line-buffered -E '^ +[0-9]+ +[0-9]'
}

# Under Plurix, pretends that the script has an allocation, and creates ../srun. Fails in a
# native run, which has no Slurm and must use the launcher of its MPI library.
enter_allocation() {
    grep -q '^TracerPid:.[1-9]' /proc/self/status || return
    export SLURM_JOB_ID=$RANDOM$RANDOM SLURM_JOB_NUM_NODES=1 SLURM_JOB_CPUS_PER_NODE=2
    export SLURM_JOB_NODELIST=node SLURMD_NODENAME=node
    cp /bin/false ../srun
}

run_lammps_with_srun() {
    if enter_allocation; then launch="../srun -n 2 --mpi=pmix"; fi
    run_lammps
}

run_mpich_with_srun() {
    mpicc.mpich -x c -o ../sum - <<END
#include <mpi.h>
#include <stdio.h>
#include <unistd.h>
int main(void) {
    int rank, sum = 0;
    MPI_Init(0, 0);
    MPI_Comm_rank(MPI_COMM_WORLD, &rank);
    for (int round = 0; round < $((size * 100)); round++, usleep(30000)) {
        int term = sum % 1000 + rank + 1;
        MPI_Allreduce(&term, &sum, 1, MPI_INT, MPI_SUM, MPI_COMM_WORLD);
        if (rank == 0) dprintf(1, "%d\n", sum);
    }
    return MPI_Finalize();
}
END
    launch=mpiexec.mpich
    if enter_allocation; then launch="../srun --mpi=pmi2"; fi
    $launch -n 2 ../sum | tee result
}

"run_$1" | while read -r; do echo "$EPOCHREALTIME"; done >progress
