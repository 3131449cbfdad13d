"""array_job.py TASKS KILLS [OPTION...]: tasks that share a directory, a log and a database.

Tasks are killed at random, with or without Plurix's own processes. One that stops for a conflict is
resumed with --on-conflict keep, so its insertions may be repeated. Nothing else may be repeated,
and nothing may be lost.
"""
import collections
import glob
import os
import random
import signal
import sqlite3
import subprocess
import sys
import time


def run_task(task):
    database = sqlite3.connect("study.db", timeout=600)
    step = 0
    while not os.path.exists("../finish"):
        with open(f"results/{task}-{step}.part", "x") as file:
            file.write(f"{task} {step}")
        os.rename(f"results/{task}-{step}.part", f"results/{task}-{step}")
        with open("log", "a") as file:
            file.write(f"{task} {step}\n")
        with database:
            database.execute("insert or ignore into trial values (?, ?)", (task, step))
        step += 1
        time.sleep(random.random() / 4)
    with open(f"steps-{task}", "w") as file:
        file.write(str(step))


def descendants(pid):
    found = [pid]
    for path in glob.glob(f"/proc/{pid}/task/*/children"):
        try:
            found += [it for child in open(path).read().split() for it in descendants(int(child))]
        except OSError:
            pass
    return found


def messages(task):
    return open(f"../messages-{task}").read()


def supervise(count, kills, options):
    def start(task, *extra):
        command = [os.environ["PLURIX"], "run", "--dir", f"../heap-{task}", *options, *extra]
        command += ["--checkpoint-interval", "2s", sys.executable, sys.argv[0], "task", str(task)]
        return subprocess.Popen(command, stderr=open(f"../messages-{task}", "a"))

    def restart_failed():
        for task, run in enumerate(runs):
            if run.poll() == 1 and "--on-conflict keep" in messages(task).splitlines()[-1]:
                runs[task] = start(task, "--on-conflict", "keep")
            elif run.returncode:
                failures[task] += run.returncode > 0
                assert failures[task] < 10, messages(task)
                runs[task] = start(task)

    os.mkdir("results")
    with sqlite3.connect("study.db") as database:
        database.execute("create table trial(task, step, primary key(task, step))")
    database.close()
    runs, failures = [start(task) for task in range(count)], collections.Counter()
    time.sleep(3)
    for _ in range(kills):
        time.sleep(random.random() * 8 / count)
        restart_failed()
        processes = descendants(random.choice(runs).pid)
        for pid in processes if random.random() < 0.5 else processes[-1:]:
            try:
                os.kill(pid, signal.SIGKILL)
            except ProcessLookupError:
                pass
    # Each task must get beyond the steps that its earlier executions have published.
    reached = lambda task: open("log").read().split()[::2].count(str(task))
    for task, target in [(task, reached(task) + 2) for task in range(count)]:
        while reached(task) < target:
            restart_failed()
            time.sleep(0.1)
    open("../finish", "w").close()
    while any(run.poll() != 0 for run in runs):
        restart_failed()
        time.sleep(0.1)


def check(count):
    steps = [int(open(f"steps-{task}").read()) for task in range(count)]
    expected = collections.Counter(f"{t} {s}" for t in range(count) for s in range(steps[t]))
    database = sqlite3.connect("study.db")
    assert database.execute("pragma integrity_check").fetchall() == [("ok",)]
    for name, items in [
        ("results", [open(path).read() for path in glob.glob("results/*")]),
        ("log", open("log").read().splitlines()),
        ("database", [f"{t} {s}" for t, s in database.execute("select * from trial")]),
    ]:
        found = collections.Counter(items)
        assert found == expected, f"{name} lacks {expected - found}, and adds {found - expected}"
    text = "".join(map(messages, range(count)))
    restores, stops = text.count("restored the program"), text.count("no file was changed")
    print(f"{sum(steps)} steps, {restores} restores, {stops} stops for a conflict")
    assert restores > 0


if sys.argv[1] == "task":
    run_task(int(sys.argv[2]))
else:
    supervise(int(sys.argv[1]), int(sys.argv[2]), sys.argv[3:])
    check(int(sys.argv[1]))
