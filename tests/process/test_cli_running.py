"""Commands that run until interrupted, against a real server: lock, elect, watch, make-mirror."""

from __future__ import annotations

import os
import re
import signal
import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import closing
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


@pytest.fixture
def here(cluster: Cluster) -> Iterator[Client]:
    with Client(cluster.endpoints) as client:
        yield client


@pytest.fixture(scope="module")
def other(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    """The destination of the mirrors."""
    with make_cluster(tmp_path_factory.mktemp("destination")) as cluster:
        yield cluster


@pytest.fixture
def there(other: Cluster) -> Iterator[Client]:
    with Client(other.endpoints) as client:
        client.delete_prefix("")
        yield client


def test_an_interrupted_leader_resigns_and_the_next_one_leads(where: str, here: Client) -> None:
    first = begin(where, "elect", "leader", "one")
    assert first.stdout is not None
    assert first.stdout.readline().startswith("leader/")
    assert first.stdout.readline() == "one\n"
    second = begin(where, "elect", "leader", "two")
    until(lambda: here.get_prefix("leader/").count == 2)
    assert interrupted(first) == (0, "", "")
    assert second.stdout is not None
    assert second.stdout.readline().startswith("leader/")
    assert second.stdout.readline() == "two\n"
    assert interrupted(second) == (0, "", "")
    assert not here.get_prefix("leader/").kvs


def test_interrupted_lock_waiter_leaves_the_queue(where: str, here: Client) -> None:
    holder = begin(where, "lock", "jobs")
    assert holder.stdout is not None
    assert holder.stdout.readline().startswith("jobs/")
    assert holder.stdout.readline() == "\n"
    waiter = begin(where, "lock", "jobs")
    until(lambda: here.get_prefix("jobs/").count == 2)
    assert interrupted(waiter) == (5, "", "")
    assert here.get_prefix("jobs/").count == 1
    assert interrupted(holder) == (0, "", "")


def test_command_under_lock_gets_lock_variables_and_sets_the_exit_code(
    where: str, here: Client
) -> None:
    script = 'test -n "$ETCD_LOCK_REV" && echo "${KVSTORE_LOCK_KEY%%/*}"; exit 7'
    assert run(where, "lock", "work", "--", "sh", "-c", script, code=7) == "work\n"
    assert not here.get_prefix("work/").kvs


TRAPPED = 'trap "exit 3" TERM; trap "exit 4" INT; echo begun; while :; do sleep 0.1; done'


@pytest.mark.parametrize(("number", "code"), [(signal.SIGTERM, 3), (signal.SIGINT, 4)])
def test_signals_reach_the_command_under_a_lock(
    where: str, here: Client, number: int, code: int
) -> None:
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
    assert not here.get_prefix("trapped/").kvs


def test_lost_lock_is_reported_and_terminates_the_command(where: str) -> None:
    process = begin(where, "lock", "--ttl=4", "fleeting", "--", "bash", "-c", TRAPPED)
    assert process.stdout is not None
    assert process.stdout.readline() == "begun\n"
    lease = run(where, "lease", "list").splitlines()[-1]
    run(where, "lease", "revoke", lease)
    _, err = process.communicate(timeout=within_s(15))
    # bash reports it if the signal has also reached its child.
    assert (process.returncode, err.removeprefix("Terminated\n")) == (
        1,
        "Error: lost the lock fleeting; bash was terminated\n",
    )


@pytest.mark.skipif(sys.platform != "linux", reason="needs /proc")
@pytest.mark.parametrize(
    "script",
    [
        "sh -c 'echo begun; sleep 100; echo survived; :'; echo done",
        "sh -c '(sleep 100; echo survived) &'; echo begun; sleep 100; echo done",
    ],
    ids=["child", "orphan"],
)
def test_work_of_a_script_stops_with_the_lock(where: str, here: Client, script: str) -> None:
    process = begin(where, "lock", "--ttl=4", "script", "--", "sh", "-c", script)
    assert process.stdout is not None
    assert process.stdout.readline() == "begun\n"
    here.lease_revoke(here.lock("script").contenders()[0].lease_id)
    out, _ = process.communicate(timeout=within_s(15))  # a surviving process keeps the pipe open
    assert (process.returncode, out) == (1, "")


def test_descendants_survive_a_command_that_exits_by_itself(
    where: str, here: Client, tmp_path: Path
) -> None:
    job = f"echo begun; until [ -e {tmp_path}/exit ]; do sleep 0.05; done; echo survived"
    process = begin(where, "lock", "spared", "--", "sh", "-c", f"({job}) &")
    assert process.stdout is not None
    try:
        assert process.stdout.readline() == "begun\n"
        assert process.wait(within_s(15)) == 0
        assert not here.get_prefix("spared/").kvs
    finally:
        (tmp_path / "exit").touch()
    assert process.communicate(timeout=within_s(15))[0] == "survived\n"


def test_lock_reports_the_exit_code_if_its_parent_ignores_sigchld(where: str) -> None:
    parent = (
        "import os, signal, sys; signal.signal(signal.SIGCHLD, signal.SIG_IGN); "
        "os.execv(sys.argv[1], sys.argv[1:])"
    )
    argv = [sys.executable, "-c", parent, *COMMAND, where, "lock", "a", "--", "sh", "-c", "exit 7"]
    assert subprocess.call(argv, cwd=ROOT, timeout=within_s(30)) == 7


@pytest.mark.skipif(sys.platform != "linux", reason="only Linux has subreapers")
def test_lock_reaps_the_orphans_of_its_command(where: str) -> None:
    script = "job=$(sh -c 'sleep 0.1 & echo $!'); while kill -0 $job; do sleep 0.05; done; exit 7"
    run(where, "lock", "orphans", "--", "sh", "-c", script, code=7)


def test_lock_that_was_lost_before_the_command_exited_is_reported(
    where: str, here: Client, tmp_path: Path
) -> None:
    script = f"echo begun; until [ -e {tmp_path}/exit ]; do sleep 0.05; done"
    process = begin(where, "lock", "--ttl=600", "unnoticed", "--", "sh", "-c", script)
    assert process.stdout is not None
    assert process.stdout.readline() == "begun\n"
    here.lease_revoke(here.lock("unnoticed").contenders()[0].lease_id)
    (tmp_path / "exit").touch()
    _, err = process.communicate(timeout=within_s(15))
    assert process.returncode == 1
    # The command's exit races with the notice of the revocation.
    assert re.fullmatch(r"Error: lost the lock unnoticed; sh (exited with 0|was terminated)\n", err)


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


def test_closed_stdout_exits_quietly(where: str, here: Client) -> None:
    for number in range(3):
        here.put(f"many{number}", "x" * 100_000)
    process = begin(where, "get", "many", "--prefix")
    assert process.stdout is not None
    assert process.stderr is not None
    process.stdout.close()
    assert process.stderr.read() == ""
    assert process.wait(timeout=within_s(15)) == 141


def test_mirror_copies_existing_keys_and_later_changes(
    where: str, other: Cluster, here: Client, there: Client
) -> None:
    here.put("app/old", "1")
    mirror = begin(where, "make-mirror", other.endpoints, "--prefix=app/", "--dest-prefix=copy/")
    until(lambda: there.get("copy/old"))
    here.put("app/new", "2")
    here.delete("app/old")
    until(lambda: not there.get("copy/old"))
    assert [(kv.key, kv.value) for kv in there.get_prefix("")] == [(b"copy/new", b"2")]
    code, _, err = interrupted(mirror)
    assert (code, err) == (5, "")


def test_mirror_waits_for_a_destination_that_is_down(
    where: str, here: Client, tmp_path: Path
) -> None:
    here.put("early/a", "1")
    with closing(make_cluster(tmp_path)) as late:
        mirror = begin(where, "make-mirror", late.endpoints, "--prefix=early/")
        assert mirror.stderr is not None
        assert mirror.stderr.readline().startswith("Waiting for the destination: ")
        late.servers[0].start()
        with Client(late.endpoints) as there:
            until(lambda: there.get("early/a"))
        assert interrupted(mirror)[0] == 5


def test_mirrored_leased_keys_expire_without_the_mirror(
    where: str, other: Cluster, here: Client, there: Client
) -> None:
    with here.lease(3) as lease:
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
    where: str, other: Cluster, here: Client, there: Client
) -> None:
    with here.lease(60) as lease:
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
