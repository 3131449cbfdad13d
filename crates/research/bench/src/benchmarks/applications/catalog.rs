//! The applications, with their inputs.

use anyhow::Result;

use super::Application;
use crate::measurement::{Measurement, Target};
use crate::timing::Plan;

/// The fields that most applications share.
const DEFAULTS: Application = Application {
    name: "",
    description: "",
    probe: "",
    prepare: "",
    script: "",
    units_per_second: 0.0,
    result: "cksum <output",
    required_speed: Target::None,
};

pub(crate) fn xz(plan: &Plan) -> Result<Vec<Measurement>> {
    let application = Application {
        name: "xz",
        description: "`xz -T2` compresses a table of numbers",
        probe: "xz --version",
        prepare: "python3 inputs.py table $N >table",
        script: "xz -T$THREADS --stdout ../table",
        units_per_second: 200_000.0,
        ..DEFAULTS
    };
    application.measure(plan)
}

pub(crate) fn par2(plan: &Plan) -> Result<Vec<Measurement>> {
    let application = Application {
        name: "par2",
        description: "`par2 create -r60`",
        probe: "par2 --version",
        prepare: "head -c ${N}M /dev/urandom >data",
        script: "ln ../data . && par2 create -q -r60 -t$THREADS data.par2 data",
        units_per_second: 4.0,
        result: "cat data*.par2 | cksum",
        ..DEFAULTS
    };
    application.measure(plan)
}

pub(crate) fn blastp(plan: &Plan) -> Result<Vec<Measurement>> {
    let application = Application {
        name: "blastp",
        description: "`blastp` searches 500,000 proteins",
        probe: "blastp -version",
        prepare: "python3 inputs.py proteins 500000 | makeblastdb -dbtype prot -title db -out db
            python3 inputs.py queries $N >queries",
        script: "blastp -num_threads $THREADS -db ../db -query ../queries -outfmt 6",
        units_per_second: 0.9,
        ..DEFAULTS
    };
    application.measure(plan)
}

pub(crate) fn hmmsearch(plan: &Plan) -> Result<Vec<Measurement>> {
    let application = Application {
        name: "hmmsearch",
        description: "`hmmsearch` searches 500,000 proteins",
        probe: "hmmsearch -h",
        prepare: "python3 inputs.py proteins 500000 >proteins
            python3 inputs.py alignments $N >alignments
            hmmbuild --amino models alignments",
        script: "hmmsearch --cpu $THREADS ../models ../proteins",
        units_per_second: 0.8,
        result: "grep -v '^#' output | cksum",
        ..DEFAULTS
    };
    application.measure(plan)
}

pub(crate) fn clustal(plan: &Plan) -> Result<Vec<Measurement>> {
    let application = Application {
        name: "clustal",
        description: "Clustal Omega aligns proteins of 680 residues",
        probe: "clustalo --version",
        prepare: "python3 inputs.py family $N >family",
        script: "clustalo --threads $THREADS -i ../family",
        units_per_second: 10.0,
        ..DEFAULTS
    };
    application.measure(plan)
}

pub(crate) fn bwa(plan: &Plan) -> Result<Vec<Measurement>> {
    let application = Application {
        name: "bwa",
        description: "`bwa mem` aligns reads of 150 bases to a genome of 20 million",
        probe: "command -v bwa",
        prepare: "python3 inputs.py genome 1 >genome
            bwa index genome
            python3 inputs.py reads $N >reads",
        script: "bwa mem -t $THREADS ../genome ../reads",
        units_per_second: 12_000.0,
        ..DEFAULTS
    };
    application.measure(plan)
}

pub(crate) fn numba(plan: &Plan) -> Result<Vec<Measurement>> {
    let application = Application {
        name: "numba",
        description: "a Numba `prange` loop sweeps 2500² points",
        probe: "python3 -c 'import numba'",
        script: r#"python3 -c "import numba, numpy
@numba.njit(parallel=True)
def sweep(a, b):
    for i in numba.prange(1, len(a) - 1):
        for j in range(1, len(a) - 1):
            mean = (a[i - 1, j] + a[i + 1, j] + a[i, j - 1] + a[i, j + 1]) / 4
            b[i, j] = mean + numpy.sin(a[i, j]) / 100
a = numpy.random.default_rng(1).random((2500, 2500))
b = a.copy()
for _ in range($N):
    sweep(a, b)
    a, b = b, a
print(a.sum())""#,
        units_per_second: 30.0,
        ..DEFAULTS
    };
    application.measure(plan)
}

/// Clusters the points with the shape that `prepare` has stored.
const KMEANS: Application = Application {
    probe: "python3 -c 'import sklearn'",
    script: r#"python3 -c "import numpy, sklearn.cluster
points, dimensions, clusters = $(cat ../shape)
data = numpy.random.default_rng(1).random((points, dimensions))
model = sklearn.cluster.KMeans(clusters, init='random', n_init=$N, max_iter=20, random_state=1)
print('%.6g' % model.fit(data).inertia_)""#,
    ..DEFAULTS
};

pub(crate) fn kmeans_small(plan: &Plan) -> Result<Vec<Measurement>> {
    let application = Application {
        name: "kmeans-32",
        description: "scikit-learn's `KMeans`, 400,000 points of 32 dimensions in 256 clusters",
        prepare: "echo 400000, 32, 256 >shape",
        units_per_second: 0.2,
        ..KMEANS
    };
    application.measure(plan)
}

pub(crate) fn kmeans_large(plan: &Plan) -> Result<Vec<Measurement>> {
    let application = Application {
        name: "kmeans-384",
        description: "scikit-learn's `KMeans`, 100,000 points of 384 dimensions in 1,000 clusters",
        prepare: "echo 100000, 384, 1000 >shape",
        units_per_second: 0.04,
        ..KMEANS
    };
    application.measure(plan)
}

pub(crate) fn gromacs(plan: &Plan) -> Result<Vec<Measurement>> {
    let application = Application {
        name: "gromacs",
        description: "GROMACS simulates 4,055 molecules of water",
        probe: "gmx --version",
        prepare: r#"printf '#include "%s"\n' oplsaa.ff/forcefield.itp oplsaa.ff/spce.itp >topol.top
            printf '%s\n' '[ system ]' water '[ molecules ]' >>topol.top
            gmx solvate -cs spc216 -box 5 5 5 -o conf.gro -p topol.top
            printf '%s\n' "nsteps = $N" 'coulombtype = PME' >grompp.mdp
            gmx grompp -maxwarn 2"#,
        script: "gmx mdrun -s ../topol.tpr -ntmpi 1 -ntomp $THREADS -reprod",
        units_per_second: 120.0,
        result: "cksum <confout.gro",
        ..DEFAULTS
    };
    application.measure(plan)
}

/// `tealeaf` is the OpenMP build of <https://github.com/UoB-HPC/TeaLeaf>.
pub(crate) fn tealeaf(plan: &Plan) -> Result<Vec<Measurement>> {
    let application = Application {
        name: "tealeaf",
        description: "TeaLeaf solves for 2000² cells with conjugate gradients",
        probe: "command -v tealeaf",
        prepare: r#"printf '%s\n' '*tea' 'state 1 density=100 energy=0.0001' \
            'state 2 density=0.1 energy=25 geometry=rectangle xmin=0 xmax=1 ymin=1 ymax=2' \
            x_cells=2000 y_cells=2000 xmin=0 ymin=0 xmax=10 ymax=10 initial_timestep=0.004 \
            end_step=4 max_iters=$N use_cg 'eps 1.0e-15' check_result '*endtea' >tea.in
            echo 2000 2000 4 1.0 >tea.problems"#,
        // The program prints its result only to compare it with a reference. That reference is
        // arbitrary here, so the program fails.
        script: "cp ../tea.in ../tea.problems . && { tealeaf || grep -q Actual output; }",
        units_per_second: 20.0,
        result: "grep -o 'Actual.\\{12\\}' output",
        required_speed: Target::RatioAtLeast(0.75),
    };
    application.measure(plan)
}

pub(crate) fn sparse(plan: &Plan) -> Result<Vec<Measurement>> {
    let application = Application {
        name: "sparse",
        description: "a sparse iteration with a million unknowns and three regions per step",
        probe: "cc --version",
        prepare: "cc -O2 -fopenmp sparse.c -o sparse",
        script: "../sparse $N",
        units_per_second: 300.0,
        required_speed: Target::RatioAtLeast(0.75),
        ..DEFAULTS
    };
    application.measure(plan)
}
