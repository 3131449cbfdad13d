#!/usr/bin/env python3
"""Measures other people's programs under Plurix and DMTCP, and replays their traces. See README.md.

Usage: applications.py PLAN.toml RESULTS.jsonl [NAME...]

Each run appends one line to RESULTS.jsonl, so repeating an interrupted command resumes it.
"""

import json
import math
import os
import random
import re
import shutil
import signal
import statistics
import subprocess
import sys
import tempfile
import time
import tomllib
from contextlib import contextmanager, suppress
from pathlib import Path

HOSTS = [f"10.77.0.{number}" for number in (1, 2, 3)]
TIMEOUT_S = 900
# The times of the requested checkpoint and of a host's loss, as fractions of the native time.
CHECKPOINT_AT, LOSS_AT = 0.35, 0.7
ENVIRONMENT = {"OMP_NUM_THREADS": "2", "PLURIX_LOG": "plurix::jobs=debug"}
CHECKPOINT = re.compile(r"checkpoint number=.* uploaded=(\d+) pause=(\S+) elapsed=(\S+)")
RESTORED = "restored the program from checkpoint"
MODELS = {
    "weak": "--model weak",
    "sequential": "--model sequential",
    "transactional": "--model transactional",
    "invalidate-independent": "--model transactional --coherence invalidate "
    "--station-checkpoints independent",
}
# With PIN set, each host has one core. The hosts share the file system, as they would through NFS.
REMOTE_SHELL = """#!/bin/sh
host=$1; shift
export SSH_CONNECTION="10.77.0.100 1 $host 22"
exec nsenter --net=/run/netns/$host ${PIN:+taskset -c $(((${host##*.} - 1) % 2))} \\
    setsid -w sh -c "$*"
"""


def shell(command, **options):
    options = {"stdout": subprocess.PIPE, "text": True, "check": True} | options
    return subprocess.run(command, shell=True, stdin=subprocess.DEVNULL, **options).stdout


def seconds(text):
    number, unit = re.fullmatch(r"([\d.]+)(\D+)", text).groups()
    return float(number) * {"s": 1, "ms": 1e-3, "µs": 1e-6}[unit]


def processes_on(host):
    return [int(it) for it in shell(f"ip netns pids {host}").split()]


def kill_all(pids):
    for pid in pids:
        with suppress(ProcessLookupError):
            os.kill(pid, signal.SIGKILL)


@contextmanager
def hosts():
    """Creates the hosts as network namespaces on a bridge."""
    shell("ip link add switch up type bridge; ip address add 10.77.0.100/24 dev switch")
    for port, host in enumerate(HOSTS):
        shell(f"""set -e
            ip netns add {host}
            ip link add port{port} up master switch type veth peer name eth0 netns {host}
            ip -n {host} address add {host}/24 dev eth0
            ip -n {host} link set eth0 up
            ip -n {host} link set lo up""")
    try:
        yield
    finally:
        for port, host in enumerate(HOSTS):
            kill_all(processes_on(host))
            shell(f"ip link delete port{port}; ip netns delete {host}")
        shell("ip link delete switch")


class Run:
    """One execution of a program, in an empty directory next to its inputs."""

    def __init__(self, program, inputs):
        self.program, self.dir, self.state = program, inputs / "run", inputs / "state"
        for directory in (self.dir, self.state):
            shutil.rmtree(directory, ignore_errors=True)
            directory.mkdir()
        os.sync()
        self.command = ["sh", "-c", f"{{ {program['command']}\n}} >output"]
        self.log, self.started, self.child = inputs / "log", time.monotonic(), None
        self.log.write_text("")

    def start(self, command, **environment):
        environment = os.environ | ENVIRONMENT | environment
        with self.log.open("a") as log:
            streams = {"stdin": subprocess.DEVNULL, "stdout": log, "stderr": log}
            self.child = subprocess.Popen(
                command, cwd=self.dir, env=environment, start_new_session=True, **streams
            )

    def elapsed(self):
        return time.monotonic() - self.started

    def runs_until(self, time_s):
        """Waits until `time_s` after the start. Returns False if the program ends earlier."""
        with suppress(subprocess.TimeoutExpired):
            self.child.wait(max(time_s - self.elapsed(), 0))
        return self.child.returncode is None

    def kill(self):
        os.killpg(self.child.pid, signal.SIGKILL)
        self.child.wait()

    def finish(self):
        if self.runs_until(TIMEOUT_S):
            self.kill()
        time_s, result = self.elapsed(), None
        if self.child.returncode == 0:
            result = shell(self.program["result"], cwd=self.dir, check=False)
        return {"time_s": time_s, "exit_code": self.child.returncode, "result": result}


def native(run, failures=()):
    """Runs the program alone, and starts it again after each failure."""
    run.start(run.command)
    for time_s in failures:
        if not run.runs_until(time_s):
            break
        run.kill()
        run.start(run.command)
    return run.finish()


def follow_checkpoints(run, until_s):
    """Returns the checkpoints that Plurix logs until the program ends or `until_s` is reached."""
    checkpoints, is_running = [], True
    while is_running and run.elapsed() < until_s:
        is_running = run.runs_until(min(run.elapsed() + 0.25, until_s))
        logged = CHECKPOINT.findall(run.log.read_text(errors="replace"))
        for size, pause, latency in logged[len(checkpoints) :]:
            checkpoints.append({
                "at_s": run.elapsed() - seconds(latency),
                "bytes": int(size),
                "pause_s": seconds(pause),
                "latency_s": seconds(latency),
            })
    return checkpoints


def lose_host_of_program(run):
    """Disconnects the host that has the program's process, so that its peers get no TCP reset."""
    for port, host in enumerate(HOSTS):
        pids = processes_on(host)
        for pid in pids:
            with suppress(OSError):
                if Path(f"/proc/{pid}/cmdline").read_text().split("\0")[:-1] == run.command:
                    shell(f"ip link set port{port} nomaster")
                    return kill_all(pids)
    raise RuntimeError("no host runs the program")


def start_on_hosts(run, *options):
    ssh, is_distributed = run.state / "ssh", run.program.get("distributed", False)
    ssh.write_text(REMOTE_SHELL)
    ssh.chmod(0o755)
    options += ("--hosts", ",".join(HOSTS), "--ssh", ssh) + ("--stations", "2") * is_distributed
    run.start(["plurix", "run", *options, *run.command], PIN="1" * is_distributed)


def plurix(run):
    """Runs the program on three hosts with default settings."""
    with hosts():
        start_on_hosts(run)
        checkpoints = follow_checkpoints(run, TIMEOUT_S)
        return run.finish() | {"checkpoints": checkpoints}


def plurix_with_loss(run, checkpoint_s, loss_s):
    """Requests a checkpoint at `checkpoint_s`. Loses a host at `loss_s`, or once it is stored."""
    with hosts():
        start_on_hosts(run, "--dir", run.state / "job")
        earlier = len(follow_checkpoints(run, checkpoint_s))
        shell(f"plurix checkpoint {run.state}/job", timeout=TIMEOUT_S)
        checkpoints = follow_checkpoints(run, max(loss_s, run.elapsed() + 0.5))[earlier:]
        lose_host_of_program(run)
        lost_s = run.elapsed()
        is_restored = lambda: RESTORED in run.log.read_text(errors="replace")
        while not is_restored() and run.runs_until(run.elapsed() + 0.05):
            assert run.elapsed() < TIMEOUT_S, "the program was not restored"
        downtime_s = run.elapsed() - lost_s if is_restored() else None
        loss = {"checkpoints": checkpoints, "lost_s": lost_s, "downtime_s": downtime_s}
        return run.finish() | loss


def dmtcp(run, times, loss_s=math.inf):
    """Takes checkpoints at the given `times`. At `loss_s`, kills the program and restarts it."""
    port, checkpoints, restores = ["--coord-port", "7779"], [], 0
    coordinator = subprocess.Popen(
        ["dmtcp_coordinator", "-q", "-q", *port],
        cwd=run.state,
        stdin=subprocess.PIPE,
        stdout=subprocess.DEVNULL,
    )
    while subprocess.run(["dmtcp_command", *port, "--status"], capture_output=True).returncode:
        time.sleep(0.01)
    images = lambda: list(run.state.glob("*.dmtcp"))
    options = ["--join-coordinator", *port, "--ckptdir", run.state]
    run.start(["dmtcp_launch", *options, "--no-gzip", *run.command])
    paused_s = 0
    for at_s in filter(lambda it: it < loss_s, times):
        if run.runs_until(at_s + paused_s):
            before = run.elapsed()
            shell(f"dmtcp_command {' '.join(port)} --bcheckpoint", timeout=TIMEOUT_S)
            size, pause_s = sum(it.stat().st_size for it in images()), run.elapsed() - before
            assert size > 0, "DMTCP has written no checkpoint"
            checkpoints.append({"at_s": before, "bytes": size, "pause_s": pause_s})
            paused_s += pause_s
    if loss_s < math.inf and run.runs_until(loss_s + paused_s):
        run.kill()
        restores = int(bool(images()))
        restart = ["dmtcp_restart", *options, *images()]
        # The coordinator refuses a restart until the killed processes have disconnected.
        while "NUM_PEERS=0" not in shell(f"dmtcp_command {' '.join(port)} --status"):
            assert run.elapsed() < TIMEOUT_S, "the killed processes are still connected to DMTCP"
            time.sleep(0.05)
        run.start(restart if restores else run.command)
    outcome = run.finish()
    coordinator.kill()
    coordinator.wait()
    return outcome | {"checkpoints": checkpoints, "restores": restores}


def plurix_with_failures(run, interval_s, failures=()):
    """Runs the program on this machine, and kills its station at each of the `failures`."""
    options = [f"--checkpoint-interval={round(1000 * interval_s)}ms", f"--dir={run.state}/job"]
    options += [f"--kill=1@{math.ceil(1000 * it)}ms" for it in failures]
    run.start(["plurix", "run", *options, *run.command])
    checkpoints = follow_checkpoints(run, TIMEOUT_S)
    outcome = run.finish() | {"checkpoints": checkpoints, "interval_s": interval_s}
    return outcome | {"failures": sum(it < outcome["time_s"] for it in failures)}


def replay(trace, model):
    """Replays a trace on two stations. The interval is too long for any checkpoint to be due."""
    options = "--stations 2 --emulate-network 1gbit --shard-servers 1 --checkpoint-interval 60min"
    summary = json.loads(shell(f"plurix trace replay {trace} {options} {MODELS[model]} -q --json"))
    size, is_verified = summary["facts"]["wire_bytes"], summary["verified"]
    return {"time_s": summary["work_s"], "bytes": size, "result": is_verified}


def poisson_process(mtbf_s, seed):
    generator, times = random.Random(seed), [0]
    while times[-1] < TIMEOUT_S:
        times.append(times[-1] + generator.expovariate(1 / mtbf_s))
    return times[1:]


class Journal:
    def __init__(self, path):
        self.path = Path(path).absolute()
        lines = self.path.read_text().splitlines() if self.path.exists() else []
        self.rows = [json.loads(it) for it in lines]

    def select(self, **key):
        return [it for it in self.rows if key.items() <= it.items()]

    def measure(self, function, **key):
        """Returns the row with this `key`, and calls `function` if there is none yet."""
        if not self.select(**key):
            self.rows.append(row := key | function())
            # A result is correct if it equals that of the program's first run.
            expected = self.select(program=key["program"])[0]["result"]
            row["is_correct"] = bool(expected) and row["result"] == expected
            with self.path.open("a") as file:
                print(json.dumps(row), file=file)
            print(*key.values(), f"{row['time_s']:.1f} s", "" if row["is_correct"] else "FAILED")
        return self.select(**key)[0]


def compare_systems(program, new_run, measure):
    native_s = measure(lambda: native(new_run()), system="native")["time_s"]
    base = measure(lambda: plurix(new_run()), system="plurix")
    times = [it["at_s"] for it in base["checkpoints"]]
    checkpoint_s, loss_s = CHECKPOINT_AT * native_s, LOSS_AT * native_s
    measure(lambda: plurix_with_loss(new_run(), checkpoint_s, loss_s), system="plurix-loss")
    if not program.get("distributed"):
        measure(lambda: dmtcp(new_run(), times), system="dmtcp")
        measure(lambda: dmtcp(new_run(), [checkpoint_s], loss_s), system="dmtcp-loss")


def vary_failure_rate(program, new_run, measure, seed):
    measure(lambda: native(new_run()), system="native")
    base = measure(lambda: plurix_with_failures(new_run(), 2), system="plurix")
    cost_s = statistics.median(it["latency_s"] for it in base["checkpoints"])
    for mtbf_s in program["mtbf_s"]:
        # Both systems suffer the same failures. The interval is Young's.
        failures, interval_s = poisson_process(mtbf_s, seed), math.sqrt(2 * cost_s * mtbf_s)
        runs = {
            "restart": lambda: native(new_run(), failures),
            "plurix-failures": lambda: plurix_with_failures(new_run(), interval_s, failures),
        }
        for system, run in runs.items():
            measure(run, system=system, mtbf_s=mtbf_s)


def compare_models(program, inputs, measure):
    if not (trace := inputs / "trace").exists():
        record = f"plurix trace record --out {trace} --workers 2 --native {program['record']}"
        shell(record, cwd=inputs, env=os.environ | {"OMP_NUM_THREADS": "2"})
    for model in random.sample(list(MODELS), len(MODELS)):
        measure(lambda: replay(trace, model), system=model)


def main(plan, results, *names):
    shell("mount -t tmpfs tmpfs /run; ip link set lo up")
    journal = Journal(results)
    for program in tomllib.loads(Path(plan).read_text())["program"]:
        if names and program["name"] not in names:
            continue
        with tempfile.TemporaryDirectory() as inputs:
            shell(program.get("prepare", ":"), cwd=inputs)
            new_run = lambda: Run(program, Path(inputs))
            for number in range(program["rounds"]):
                common = {"program": program["name"], "round": number}
                measure = lambda function, **key: journal.measure(function, **common, **key)
                if "record" in program:
                    compare_models(program, Path(inputs), measure)
                elif "mtbf_s" in program:
                    vary_failure_rate(program, new_run, measure, number)
                else:
                    compare_systems(program, new_run, measure)
    if failed := journal.select(is_correct=False):
        sys.exit(f"{len(failed)} failed runs; delete their lines in {results} to repeat them")


if __name__ == "__main__":
    if len(sys.argv) < 3:
        sys.exit(__doc__)
    if "IN_NAMESPACES" not in os.environ:
        unshare = ["unshare", "--map-root-user", "--net", "--mount", sys.executable, "-u"]
        os.execvpe("unshare", unshare + sys.argv, os.environ | {"IN_NAMESPACES": "1"})
    main(*sys.argv[1:])
