//! The test matrix. Plurix always runs without privileges.

use anyhow::{Result, ensure};

use super::guest::{Cluster, Guest, Machine};
use super::image::GUEST_FILES;
use crate::host::Host;
use crate::job::{Job, Shell as _, wait_until};
use crate::shell::apt_install;

// Each CPU has more features and a larger XSAVE area than the one before. QEMU cannot emulate
// AVX-512, but the AVX and MPX registers enlarge the area in the same way.
const WESTMERE: Machine = Machine::new(12, "6.12", "Westmere,+xsave,+xsaveopt");
const HASWELL: Machine = Machine::new(12, "6.1", "Haswell-noTSX");
const SKYLAKE: Machine = Machine::new(12, "6.12", "Skylake-Client-noTSX-IBRS,+mpx,+pku");
const DEBIAN_11: Machine = Machine::new(11, "5.10", "Haswell-noTSX");
const DEBIAN_13: Machine = Machine::new(13, "6.12", "Haswell-noTSX");

const HOME: &str = "/home/user";
const NFS: &str = "/nfs";
/// The cases of `files.c` that are fast under emulation, also on NFS.
const COMMON_CHANGES: &str = "files append counter rotate replace scratch publish";

/// A test, which boots the guests that it needs.
pub(super) type Scenario = fn(&Cluster) -> Result<()>;

/// All scenarios by name.
pub(super) const ALL: [(&str, Scenario); 21] = [
    ("smoke", smoke),
    ("linux-6.1", |it| kernel(it, HASWELL)),
    ("linux-6.12", |it| kernel(it, SKYLAKE)),
    ("debian-11", |it| release(it, DEBIAN_11, "2.31")),
    ("debian-13", |it| release(it, DEBIAN_13, "2.41")),
    ("power-cut", |it| power_cut(it, HASWELL, SKYLAKE, "journal")),
    ("power-cut-older-kernel", |it| {
        power_cut(it, WESTMERE, HASWELL, "files")
    }),
    ("process-tree", |it| {
        power_cut(it, HASWELL, SKYLAKE, "pipeline")
    }),
    ("older-cpu", older_cpu),
    ("nfs-3", |it| nfs_rollback(it, "3")),
    ("nfs-4.2", |it| nfs_rollback(it, "4.2")),
    ("nfs-takeover", nfs_takeover),
    ("nfs-full", nfs_full),
    ("nfs-requests", nfs_requests),
    ("ptrace-scope", ptrace_scope),
    ("no-namespaces", no_namespaces),
    ("docker", docker),
    ("mixed-hosts", mixed_hosts),
    ("fasttree", fasttree),
    ("stopped-job", stopped_job),
    ("packages", packages),
];

/// The part of [`kernel`] that every CI run has time for.
fn smoke(cluster: &Cluster) -> Result<()> {
    let [guest] = cluster.boot([HASWELL])?;
    Job::start(&guest, HOME, "arrays")?.roll_back(&guest)?;
    jacobi(&guest, "--stations 2 --model weak")
}

/// Teams and executables recover on a kernel in its default configuration.
fn kernel(cluster: &Cluster, machine: Machine) -> Result<()> {
    let [guest] = cluster.boot([machine])?;
    guest.run("grep -F '[always]' /sys/kernel/mm/transparent_hugepage/enabled")?;
    guest.run("plurix doctor")?;
    for program in ["arrays", "process"] {
        Job::start(&guest, HOME, program)?.roll_back(&guest)?;
    }
    for model in ["weak", "sequential"] {
        jacobi(&guest, &format!("--stations 2 --model {model}"))?;
    }
    nbody(&guest, "--stations 2")?;
    incremental(&guest)
}

/// Files, threads and a process tree recover with the kernel and the glibc of another release.
fn release(cluster: &Cluster, machine: Machine, glibc: &str) -> Result<()> {
    let [guest] = cluster.boot([machine])?;
    guest.run(&format!(
        "getconf GNU_LIBC_VERSION | grep -Fx 'glibc {glibc}'"
    ))?;
    // A build that needs its own loader also embeds a test program for the host's glibc.
    guest.run("compgen -G '/usr/local/bin/ld-linux*' || plurix doctor")?;
    let libc = "/lib/x86_64-linux-gnu/libc.so.6";
    Job::start(&guest, HOME, COMMON_CHANGES)?.roll_back_with_libc(&guest, libc)?;
    for program in ["process", "pipeline"] {
        Job::start(&guest, HOME, program)?.roll_back(&guest)?;
    }
    Ok(())
}

/// A checkpoint stores at most 1.2 times the changed pages. The 4 MiB can span three huge pages.
fn incremental(guest: &Guest) -> Result<()> {
    let job = Job::start(guest, HOME, "rewriter 32 4")?;
    job.wait_for(guest, "grep 'point 1' log")?;
    job.wait_for_checkpoint(guest)?;
    let smallest = r"find state -name '*.shard' -size +4M -printf '%s\n' | sort -n | sed -n 1p";
    let size: u64 = job.run(guest, smallest)?.parse()?;
    println!("bytes per checkpoint for 4 of 32 MiB: {size}");
    ensure!(size <= (6 << 20) * 12 / 10, "a shard has {size} bytes");
    job.run(guest, "touch 1")?;
    job.wait_for(guest, "grep intact output")
}

/// The power fails during two jobs, which resume after a boot with another kernel and a newer CPU.
fn power_cut(
    cluster: &Cluster,
    before: Machine,
    after: Machine,
    program: &'static str,
) -> Result<()> {
    let [guest] = cluster.boot([before])?;
    let mut jobs = Vec::new();
    for program in [program, "journal sync"] {
        let job = Job::start(&guest, HOME, program)?;
        job.advance(&guest)?;
        jobs.push(job);
    }
    guest.cut_power();
    let [guest] = cluster.boot([after])?;
    for job in jobs {
        job.resume(&guest)?;
        job.finish(&guest)?;
    }
    Ok(())
}

/// A NumPy job starts on the host with `--cpu`, and resumes in a guest that has neither the host's
/// CPU extensions nor NumPy.
fn older_cpu(cluster: &Cluster) -> Result<()> {
    let cpus = std::fs::read_to_string("/proc/cpuinfo")?;
    // ADX is an extension of Haswell's successors.
    for flag in ["cpuid_fault", "avx2", "adx"] {
        if !cpus.split_whitespace().any(|it| it == flag) {
            plurix_skip::skip("cpu", format!("the host's CPU lacks {flag}"));
            return Ok(());
        }
    }
    apt_install("f2py3", "python3-numpy")?;
    let images = cluster.images;
    let job = Host::with(&images.plurix, |host| {
        let program = images.root.join(GUEST_FILES).join("matrices");
        std::fs::copy(program, host.dir().join("matrices"))?;
        let job = Job::start_with(host, "~", ["", "--cpu x86-64-v3"], "../../matrices")?;
        job.wait_for(host, "grep 'point 1' log")?;
        job.run(host, "plurix stop state; touch started 1")?;
        job.wait_for(host, "grep -x 85 exit")?;
        job.run_natively(host)?;
        host.run("tar --create --sparse --absolute-names --file job.tar ~/matrices ~/tmp.*")?;
        cluster.attach(&host.dir().join("job.tar"))?;
        Ok(job)
    })?;
    let [guest] = cluster.boot([HASWELL])?;
    guest.run_as_root("chmod a+r /dev/vdc")?;
    guest.run("tar --extract --absolute-names --file /dev/vdc")?;
    job.resume(&guest)?;
    job.wait_for(&guest, "test -s exit")?;
    job.compare(&guest)
}

fn nfs_rollback(cluster: &Cluster, version: &str) -> Result<()> {
    let [server, client] = cluster.boot([SKYLAKE, HASWELL])?;
    share(&server, &[&client], version)?;
    Job::start(&client, NFS, COMMON_CHANGES)?.roll_back(&client)
}

/// A client resumes the job of a dead one, whose locks and delegations the server still holds.
fn nfs_takeover(cluster: &Cluster) -> Result<()> {
    let [server, first, second] = cluster.boot([SKYLAKE, WESTMERE, HASWELL])?;
    share(&server, &[&first, &second], "4.2")?;
    let job = Job::start(&first, NFS, COMMON_CHANGES)?;
    job.advance(&first)?;
    first.cut_power();
    job.resume(&second)?;
    job.finish(&second)
}

/// The server rejects writes that have already returned, because a backup occupies their space.
fn nfs_full(cluster: &Cluster) -> Result<()> {
    let [server, client] = cluster.boot([SKYLAKE, HASWELL])?;
    server.run_as_root("mount -t tmpfs -o size=2G none /export")?;
    share(&server, &[&client], "4.2")?;
    let run = client.plurix_run();
    client.run(&format!(
        "cd {NFS}; head -c 32M /dev/zero >old
        script='rm old; until [ -e ~/stop ]; do printf %063d\\\\n $((++i)); done >>new; echo $i'
        set +e
        ({run} --checkpoint-interval 1h bash -c \"$script\" >~/count; echo $? >~/exit) &>~/log &"
    ))?;
    let has_written = || server.holds("find /export/new -size +64k | grep .");
    wait_until("many writes", has_written)?;
    server.run_as_root(
        "until mount -o remount,size=$(du -sk /export | cut -f1)k /export; do :; done",
    )?;
    wait_until("the rollback", || client.holds("grep 'has rejected' log"))?;
    wait_until("the release of the backup", || {
        server.holds("! find /export -size +31M | grep .")
    })?;
    wait_until("the repeated writes", has_written)?;
    wait_until("the exit", || client.holds("touch stop; test -s exit"))?;
    let compare = format!("grep -x 0 exit && seq -f %063.0f $(<count) | cmp - {NFS}/new");
    client.run(&format!("cat log; {compare}")).map(drop)
}

/// Creating, renaming and deleting files takes at most 2.5 times the native number of requests.
///
/// A `--dir` on NFS adds about 20 requests per second. An emulated request takes 7 ms, which would
/// give these far more weight than they have on hardware, so the clocks are dilated.
fn nfs_requests(cluster: &Cluster) -> Result<()> {
    const PROGRAM: &str = r#"perl -e 'for (1..1000) { open F, ">$_.new"; print F $_; close F }
        rename "$_.new", $_ for 1..1000; unlink 1..1000'"#;
    let [server, client] = cluster.boot([SKYLAKE, HASWELL].map(Machine::dilated))?;
    share(&server, &[&client], "4.2")?;
    let count = |prefix: &str| -> Result<f64> {
        let total = "$(awk '/^rpc/ { print $2 }' /proc/net/rpc/nfs)";
        let requests = client.run(&format!(
            "cd $(mktemp -d -p {NFS}); before={total}; {prefix} {PROGRAM}; echo $(({total} - before))"
        ))?;
        Ok(requests.parse()?)
    };
    let native = count("")?;
    for parent in [HOME, NFS] {
        let ratio = count(&format!("{} --dir {parent}/job", client.plurix_run()))? / native;
        println!("with --dir in {parent}: {ratio:.2} times the {native} native requests");
        ensure!(ratio <= 2.5, "too many requests");
    }
    Ok(())
}

/// Under each of Yama's restrictions, `plurix doctor` predicts whether a job works.
fn ptrace_scope(cluster: &Cluster) -> Result<()> {
    let [guest] = cluster.boot([HASWELL])?;
    for scope in [1, 2] {
        guest.run_as_root(&format!("sysctl -w kernel.yama.ptrace_scope={scope}"))?;
        guest.run("plurix doctor")?;
        Job::start(&guest, HOME, "journal")?.roll_back(&guest)?;
    }
    guest.run_as_root("sysctl -w kernel.yama.ptrace_scope=3")?;
    for command in ["doctor", "run journal"] {
        let advice = guest.run(&format!("! plurix {command}"))?;
        ensure!(advice.contains("ptrace_scope"), "no remedy in: {advice}");
    }
    Ok(())
}

/// Without user namespaces, a tree of processes resumes after a power cut, with other ids and
/// clocks.
fn no_namespaces(cluster: &Cluster) -> Result<()> {
    let boot = |machine| {
        let [guest] = cluster.boot([machine])?;
        guest.run_as_root("sysctl -w user.max_user_namespaces=0")?;
        anyhow::Ok(guest)
    };
    let guest = boot(HASWELL)?;
    guest.run("plurix doctor | grep user.max_user_namespaces")?;
    let job = Job::start(&guest, HOME, "pipeline")?;
    job.advance(&guest)?;
    guest.cut_power();
    let guest = boot(SKYLAKE)?;
    job.resume(&guest)?;
    job.finish(&guest)
}

/// A job recovers in a container with Docker's default seccomp and AppArmor profiles. The options
/// that `plurix doctor` recommends provide namespaces.
fn docker(cluster: &Cluster) -> Result<()> {
    let [guest] = cluster.boot([HASWELL])?;
    guest.run_as_root(
        "mount -t securityfs security /sys/kernel/security; mount -t cgroup2 cgroup /sys/fs/cgroup
        dockerd --iptables=false --bridge=none --group=user &>/run/docker.log &",
    )?;
    wait_until("Docker", || guest.holds("docker info | grep apparmor"))?;
    guest.run("tar -c --no-recursion /tmp /etc/passwd | docker import - empty")?;
    const MOUNTS: &str =
        "--rm --user 1000:1000 -v /bin:/bin -v /lib:/lib -v /lib64:/lib64 -v /usr:/usr";
    let docker =
        format!("docker run {MOUNTS} -v /home:/home -w $PWD -e STEPS_CONTROL empty").leak();
    let options = "--checkpoint-interval 4s";
    Job::start_with(&guest, HOME, [docker, options], "journal")?.roll_back(&guest)?;
    let doctor = |options: &str| {
        guest.run(&format!(
            "docker run {MOUNTS} -w /tmp {options} empty plurix doctor"
        ))
    };
    let advice = doctor("")?;
    let words = advice.split(|it: char| !it.is_alphabetic() && it != '=');
    let options = words.filter(|word| word.ends_with("=unconfined"));
    let options = String::from_iter(options.map(|it| format!(" --security-opt {it}")));
    ensure!(!options.is_empty(), "no remedy in: {advice}");
    let report = doctor(&options)?;
    ensure!(!report.contains("=unconfined"), "no namespaces: {report}");
    Ok(())
}

/// A team and the threads of an executable span two kernels and CPUs.
fn mixed_hosts(cluster: &Cluster) -> Result<()> {
    let [first, _second] = cluster.boot([SKYLAKE, HASWELL].map(Machine::dilated))?;
    first.run("plurix doctor --hosts node1,node2")?;
    let options = "--hosts node1,node2 --stations 2";
    jacobi(&first, options)?;
    nbody(&first, options)
}

/// FastTree runs on three different hosts with its files on NFS, and its host loses power.
fn fasttree(cluster: &Cluster) -> Result<()> {
    let machines = [HASWELL, SKYLAKE, HASWELL, SKYLAKE].map(Machine::dilated);
    let [login, hosts @ ..] = cluster.boot(machines)?;
    share(&login, &[&login, &hosts[0], &hosts[1], &hosts[2]], "4.2")?;
    login.run("alignment 300 >/nfs/alignment.fa")?;
    let options = "--hosts node2,node3,node4 --checkpoint-interval 1s";
    let program = "fasttreeMP -nt -log ../progress -out tree /nfs/alignment.fa";
    let job = Job::start_with(&login, NFS, ["", options], program)?;
    job.wait_for(&login, "grep 'Total branch-length' log")?;
    job.wait_for_checkpoint(&login)?;
    let mut survivors = Vec::new();
    for host in hosts {
        match host.holds("pidof fasttreeMP")? {
            true => host.cut_power(),
            false => survivors.push(host),
        }
    }
    ensure!(survivors.len() == 2, "FastTree ended before the power cut");
    job.wait_for(&login, "grep -x 0 exit")?;
    // FastTree writes the elapsed time after this stage both to its standard error, which is not
    // rolled back, and to a file, which is. It reads the clock for each, but they would differ by
    // more than the failure timeout if the stage had been repeated.
    let compare = "awk '/Total branch-length/ { print; time[++n] = $5 }
        END { exit n != 2 || time[2] - time[1] >= 1 }' log progress";
    job.run(&login, compare)?;
    job.finish(&login)
}

/// Writes the fixture of a stopped job, which every CPU since Westmere can resume, as `job.tar.gz`
/// next to the guests' disks.
fn stopped_job(cluster: &Cluster) -> Result<()> {
    let [guest] = cluster.boot([WESTMERE])?;
    let run = guest.plurix_run();
    guest.run(&format!(
        "mkdir job; cd job; cp /usr/local/bin/stopped .; {run} --dir state ./stopped &>../log &"
    ))?;
    wait_until("the program", || {
        guest.holds("test -s job/result && plurix checkpoint job/state")
    })?;
    guest.run("plurix stop job/state; while pidof plurix; do sleep 1; done")?;
    let hex = guest.run("tar -cz -C job . | od -An -v -tx1")?;
    let bytes = hex.split_whitespace().map(|it| u8::from_str_radix(it, 16));
    let path = cluster.images.cache.join("job.tar.gz");
    std::fs::write(&path, bytes.collect::<Result<Vec<_>, _>>()?)?;
    println!("wrote {}", path.display());
    Ok(())
}

/// Each package of a release is installed, and its binary recovers a job.
fn packages(cluster: &Cluster) -> Result<()> {
    let [guest] = cluster.boot([HASWELL])?;
    guest.run(
        "pip=$(echo /usr/share/python-wheels/pip-*.whl)/pip
        python3 $pip install --no-index --prefix wheel /usr/local/bin/*.whl
        mkdir tarball; tar -xf /usr/local/bin/*.tar.gz --strip-components=1 -C tarball",
    )?;
    // The system's packages are only unpacked, so dpkg does not know that libc6 is present.
    guest.run_as_root("dpkg --force-depends --install /usr/local/bin/*.deb")?;
    for prefix in ["wheel/local", "tarball", "/usr"] {
        // The jobs use the command in this location.
        guest.run_as_root(&format!(
            "cd {HOME}; mount --bind {prefix}/bin/plurix /usr/local/bin/plurix"
        ))?;
        Job::start(&guest, HOME, "journal")?.roll_back(&guest)?;
    }
    guest.run("plurix doctor")?;
    nbody(&guest, "--stations 2")?;
    guest.run_as_root("dpkg --remove plurix; test ! -e /usr/bin/plurix")?;
    Ok(())
}

/// Exports a directory from `server`, which must be `node1`, and mounts it with default options.
fn share(server: &Guest, clients: &[&Guest], version: &str) -> Result<()> {
    let daemons = "pidof rpcbind || { mkdir -p /run/rpcbind; rpcbind; rpc.statd --no-notify; }";
    // With slow clocks, the default lease would delay a failover by twelve minutes.
    let lease = if server.is_dilated { 10 } else { 90 };
    // A new server has no clients that could reclaim locks, so its grace period can end.
    server.run_as_root(&format!(
        "{daemons}; mount -t nfsd nfsd /proc/fs/nfsd; touch /var/lib/nfs/etab
        exportfs -a; rpc.mountd; rpc.nfsd --lease-time {lease} 8
        echo Y | tee /proc/fs/nfsd/v4_end_grace /proc/fs/lockd/nlm_end_grace"
    ))?;
    let mount = format!("{daemons}; mount -t nfs -o vers={version} node1:/export {NFS}");
    clients
        .iter()
        .try_for_each(|it| it.run_as_root(&mount).map(drop))
}

fn jacobi(guest: &Guest, options: &str) -> Result<()> {
    let run = guest.plurix_run().replace(" run", " demo");
    let run = format!("{run} jacobi {options} --side 128 --iterations 40 --json");
    let script = format!("{run} >summary; grep '\"verified\": *true' summary");
    guest.run(&script).map(drop)
}

fn nbody(guest: &Guest, options: &str) -> Result<()> {
    let run = guest.plurix_run();
    let warnings = guest.run(&format!(
        "export OMP_NUM_THREADS=2; {run} --always-distribute {options} nbody 256 10 >bodies
        nbody 256 10 | diff - bodies"
    ))?;
    ensure!(!warnings.contains("warning"), "{warnings}");
    Ok(())
}
