"""Commands that run until interrupted, against a real server: lock, elect, watch, make-mirror."""

from __future__ import annotations

import os
import re
import signal
import subprocess
import sys
import time
from collections.abc import Iterator
from pathlib import Path

import pytest

from kvstore.client import Client
from tests.support.builds import ROOT
from tests.support.servers import Cluster, make_cluster
from tests.support.time_limits import QUIET, until, within_s
from tests.support.traffic import watchers

pytestmark = [pytest.mark.integration, pytest.mark.process]

COMMAND = (sys.executable, "-m", "kvstore.cli.main")


def run(*argv: str, code: int = 0) -> str:
    done = subprocess.run(
        [*COMMAND, *argv],
        capture_output=True,
        text=True,
        cwd=ROOT,
        timeout=within_s(30),
        check=False,
    )
    assert done.returncode == code, done
    return done.stdout


def begin(*argv: str) -> subprocess.Popen[str]:
    return subprocess.Popen(
        [*COMMAND, *argv], cwd=ROOT, text=True, stdout=subprocess.PIPE, stderr=subprocess.PIPE
    )


def interrupted(process: subprocess.Popen[str]) -> tuple[int, str, str]:
    process.send_signal(signal.SIGINT)
    out, err = process.communicate(timeout=within_s(15))
    return process.returncode, out, err


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    with make_cluster(tmp_path_factory.mktemp("server")) as cluster:
        yield cluster


@pytest.fixture
def where(cluster: Cluster) -> str:
    return f"--endpoints={cluster.endpoints}"


def test_an_interrupted_leader_resigns_and_the_next_one_leads(where: str) -> None:
    first = begin(where, "elect", "leader", "one")
    assert first.stdout is not None
    assert first.stdout.readline().startswith("leader/")
    assert first.stdout.readline() == "one\n"
    second = begin(where, "elect", "leader", "two")
    until(lambda: run(where, "get", "leader/", "--prefix").count("leader/") == 2)
    assert interrupted(first) == (0, "", "")
    assert second.stdout is not None
    assert second.stdout.readline().startswith("leader/")
    assert second.stdout.readline() == "two\n"
    assert interrupted(second) == (0, "", "")
    assert run(where, "get", "leader/", "--prefix") == ""


def test_interrupted_lock_waiter_leaves_the_queue(where: str) -> None:
    holder = begin(where, "lock", "jobs")
    assert holder.stdout is not None
    assert holder.stdout.readline().startswith("jobs/")
    assert holder.stdout.readline() == "\n"
    waiter = begin(where, "lock", "jobs")
    until(lambda: run(where, "get", "jobs/", "--prefix").count("jobs/") == 2)
    assert interrupted(waiter) == (5, "", "")
    assert run(where, "get", "jobs/", "--prefix").count("jobs/") == 1
    assert interrupted(holder) == (0, "", "")


def test_command_under_lock_gets_lock_variables_and_sets_the_exit_code(where: str) -> None:
    script = 'test -n "$ETCD_LOCK_REV" && echo "${KVSTORE_LOCK_KEY%%/*}"; exit 7'
    assert run(where, "lock", "work", "--", "sh", "-c", script, code=7) == "work\n"
    assert run(where, "get", "work/", "--prefix") == ""


TRAPPED = 'trap "exit 3" TERM; trap "exit 4" INT; echo begun; while :; do sleep 0.1; done'


@pytest.mark.parametrize(("number", "code"), [(signal.SIGTERM, 3), (signal.SIGINT, 4)])
def test_signals_reach_the_command_under_a_lock(where: str, number: int, code: int) -> None:
    process = subprocess.Popen(
        [*COMMAND, where, "lock", "trapped", "--", "bash", "-c", TRAPPED],
        cwd=ROOT,
        text=True,
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
        start_new_session=True,  # no terminal, which would send Ctrl-C to both processes
    )
    assert process.stdout is not None
    assert process.stdout.readline() == "begun\n"
    process.send_signal(number)
    out, err = process.communicate(timeout=within_s(15))
    assert (process.returncode, out, err) == (code, "", f"Error: exit status {code}\n")
    assert run(where, "get", "trapped/", "--prefix") == ""


def test_lost_lock_is_reported_and_terminates_the_command(where: str) -> None:
    process = begin(where, "lock", "--ttl=4", "fleeting", "--", "bash", "-c", TRAPPED)
    assert process.stdout is not None
    assert process.stdout.readline() == "begun\n"
    lease = run(where, "lease", "list").splitlines()[-1]
    run(where, "lease", "revoke", lease)
    _, err = process.communicate(timeout=within_s(15))
    assert (process.returncode, err) == (
        1,
        "Error: lost the lock fleeting; bash was terminated\n",
    )


def test_watch_prints_events_immediately_and_exits_quietly_on_sigint(
    cluster: Cluster, where: str
) -> None:
    http = cluster.servers[0].http
    before = watchers(http)
    watch = begin(where, "watch", "seen", "--", "sh", "-c", "echo $KVSTORE_WATCH_VALUE")
    until(lambda: watchers(http) > before, "it watches")
    run(where, "put", "seen", "it")
    assert watch.stdout is not None
    assert [watch.stdout.readline() for _ in range(4)] == ["PUT\n", "seen\n", "it\n", '"it"\n']
    assert interrupted(watch) == (-signal.SIGINT, "", "")


def test_closed_stdout_exits_quietly(where: str) -> None:
    for number in range(3):
        run(where, "put", f"many{number}", "x" * 100_000)
    process = begin(where, "get", "many", "--prefix")
    assert process.stdout is not None
    assert process.stderr is not None
    process.stdout.close()
    assert process.stderr.read() == ""
    assert process.wait(timeout=within_s(15)) == 141


def test_mirror_copies_existing_keys_and_later_changes(where: str, tmp_path: Path) -> None:
    run(where, "put", "app/old", "1")
    with make_cluster(tmp_path) as other:
        there = f"--endpoints={other.endpoints}"
        mirror = begin(
            where, "make-mirror", other.endpoints, "--prefix=app/", "--dest-prefix=copy/"
        )
        until(lambda: run(there, "get", "copy/old"))
        run(where, "put", "app/new", "2")
        run(where, "del", "app/old")
        until(lambda: not run(there, "get", "copy/old"))
        assert run(there, "get", "", "--prefix") == "copy/new\n2\n"
        code, _, err = interrupted(mirror)
        assert (code, err) == (5, "")


def test_mirror_waits_for_a_destination_that_is_down(where: str, tmp_path: Path) -> None:
    run(where, "put", "early/a", "1")
    with make_cluster(tmp_path) as other:
        other.servers[0].stop()
        mirror = begin(where, "make-mirror", other.endpoints, "--prefix=early/")
        assert mirror.stderr is not None
        assert mirror.stderr.readline().startswith("Waiting for the destination: ")
        other.servers[0].start()
        until(lambda: run(f"--endpoints={other.endpoints}", "get", "early/a"))
        assert interrupted(mirror)[0] == 5


def test_mirrored_leased_keys_expire_without_the_mirror(
    where: str, cluster: Cluster, tmp_path: Path
) -> None:
    with (
        make_cluster(tmp_path) as other,
        Client(cluster.endpoints) as here,
        Client(other.endpoints) as there,
        here.lease(3) as lease,
    ):
        here.put("leased/a", "1", lease=lease.id)
        here.put("leased/permanent", "1")
        mirror = begin(where, "make-mirror", other.endpoints, "--prefix=leased/")
        until(lambda: there.get("leased/permanent"))
        here.put("leased/b", "2", lease=lease.id)
        until(lambda: there.get("leased/b"))
        time.sleep(5)  # longer than the TTL, so the mirror must renew its lease
        copied = there.get_prefix("leased/").kvs
        assert [bool(kv.lease) for kv in copied] == [True, True, False]
        # If the destination's lease is lost, as after a pause, its keys are copied again.
        there.lease_revoke(copied[0].lease)
        until(lambda: len(there.get_prefix("leased/").kvs) == 3)
        here.delete("leased/b")
        until(lambda: len(there.get_prefix("leased/").kvs) == 2)
        assert interrupted(mirror)[0] == 5
        until(lambda: [kv.key for kv in there.get_prefix("leased/")] == [b"leased/permanent"])


def test_mirror_without_leased_keys_skips_them(
    where: str, cluster: Cluster, tmp_path: Path
) -> None:
    with (
        make_cluster(tmp_path) as other,
        Client(cluster.endpoints) as here,
        Client(other.endpoints) as there,
        here.lease(60) as lease,
    ):
        here.put("own/a", "here", lease=lease.id)
        there.put("own/a", "there")
        here.put("own/b", "copied")
        mirror = begin(
            where, "make-mirror", other.endpoints, "--prefix=own/", "--without-leased-keys"
        )
        until(lambda: there.get("own/b"))
        here.put("own/a", "here again", lease=lease.id)
        here.delete("own/a")
        here.put("own/b", "leased by now", lease=lease.id)
        here.put("own/c", "new", lease=lease.id)
        here.put("own/d", "last")
        until(lambda: there.get("own/d"))
        found = {kv.key: kv.value for kv in there.get_prefix("own/")}
        assert found == {b"own/a": b"there", b"own/d": b"last"}
        assert interrupted(mirror)[0] == 5


def test_check_perf_reports_a_verdict_and_cleans_up(where: str) -> None:
    """The measurements depend on the host, but the verdicts and exit code must match them."""
    command = [*COMMAND, where, "check", "perf", "--duration=1s"]
    done = subprocess.run(command, capture_output=True, text=True, cwd=ROOT, timeout=60)
    found = re.findall(r"^(PASS: )?.* ([\d.]+)(?:s| writes/s)$", done.stdout, re.MULTILINE)
    rate, slowest_s, spread_s = (float(figure) for _, figure in found)
    good = [rate >= 0.9 * 150, slowest_s <= 0.5, spread_s <= 0.1]
    assert [bool(word) for word, _ in found] == good, done
    last, code = ("PASS", 0) if all(good) else ("FAIL", 1)
    assert (done.stdout.splitlines()[-1], done.returncode) == (last, code)
    assert all(good) or not os.environ.get(QUIET), done
    assert run(where, "get", "/etcdctl-check-perf/", "--prefix", "--count-only") == "0\n"
