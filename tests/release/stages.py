"""The stages of `make release-check`."""

from __future__ import annotations

from typing import NamedTuple

from tests.sim.campaigns import stages as nightly


class Stage(NamedTuple):
    """A Bash command that runs in the checkout.

    `$STATE` is a directory for its progress on this commit, `$UNTIL` the Unix time after which it
    should start no further test, and `$MINUTES` the time until then.
    """

    name: str
    command: str
    progress: str = ""
    """For a resumable stage, its `Progress` file in `$STATE`."""
    needs: tuple[str, ...] = ()
    """Keys of `PREREQUISITES`."""


PREREQUISITES = {
    "a Docker engine": "docker info",
    "the nginx:alpine image": "docker image inspect nginx:alpine || docker pull nginx:alpine",
}
"""What the check cannot install, and a command that succeeds if the host has it."""

_DOCKER = "tests/compat/deployment/test_docker.py"
_UPGRADES = "tests/*/*/test_*_upgrade.py"
_FORMATS = "tests/process/upgrades/test_stored_data.py"
_ETCD = "tests/props/test_machine_against_etcd.py"
_ZOOKEEPER_SEEDS = "zookeeper or znodes or failed_a_campaign"
_ENGINE = ("a Docker engine",)


def _pytest(name: str, arguments: str, needs: tuple[str, ...] = ()) -> Stage:
    resuming = '-p tests.support.runner.pieces --progress="$STATE/progress" --until="$UNTIL"'
    # Status 5 means that no test was left. The progress file then decides.
    command = f"python -m pytest -q --timeout 1800 {resuming} {arguments} || [ $? = 5 ]"
    return Stage(name, command, "progress", needs)


def _long(name: str, paths: str) -> Stage:
    """Returns a part of `make test-long`, without the files whose slow tests another stage runs."""
    elsewhere = [_DOCKER, _UPGRADES, _FORMATS, _ETCD]
    for stage in nightly.STAGES:
        if "-m" not in stage.tests or "slow" in stage.tests:
            elsewhere += (each for each in stage.tests if each.endswith(".py"))
    ignored = " ".join(f"--ignore-glob='{each}'" for each in elsewhere)
    return _pytest(f"long-{name}", f"-m slow {paths} {ignored}")


def _nightly(stage: nightly.Stage) -> Stage:
    # With a time limit, the simulator would run new seeds until that time.
    limit = "" if stage is nightly.SEEDS else '--minutes "$MINUTES"'
    command = f'python -m tests.sim.nightly --counts "$STATE" {limit} {stage.name}'
    return Stage(stage.name, command, f"{stage.name}/{nightly.PROGRESS}")


def _differential(name: str, options: str, secured: str) -> Stage:
    command = f"python -m tests.compat.{name}_differential {options}"
    return Stage(f"{name}-differential", f"{command}; {command} {secured}")


def _pythons(name: str, variables: str) -> Stage:
    return Stage(name, f"{variables} scripts/test-pythons")


STAGES = (
    Stage("ci", 'git clone -q . "$STATE/clone"; "$STATE/clone/.ci/run"; rm -rf "$STATE/clone"'),
    Stage("workflows", "actionlint"),
    Stage("compiled", 'git clone -q . "$STATE/clone"; CC=gcc make -C "$STATE/clone" test-compiled'),
    _pytest("upgrades", _UPGRADES),
    _pytest("formats", _FORMATS),
    _pytest("etcd-differential", _ETCD),
    _differential("consul", "--operations 10000", "--acls"),
    _differential("zookeeper", "--operations 100000 --members 3", "--security optional"),
    _long("compat", "tests/compat"),
    _long("process", "tests/process"),
    _long("sim", f"tests/sim -k 'not ({_ZOOKEEPER_SEEDS})'"),
    _long("sim-zookeeper", f"tests/sim -k '{_ZOOKEEPER_SEEDS}'"),
    _long("other", "--ignore=tests/{compat,process,sim}"),
    *map(_nightly, nightly.STAGES),
    _pythons("python-3.14", "PYTHONS=python3.14"),
    *(
        _pythons(f"{age}-dependencies", f"PYTHONS=python3.14 RESOLUTION={which}")
        for age, which in (("oldest", "lowest-direct"), ("newest", "highest"))
    ),
    _pytest("compose", f"{_DOCKER} -k 'not unmodified_images'", _ENGINE),
    _pytest("compose-sidecars", f"{_DOCKER} -k unmodified_images", tuple(PREREQUISITES)),
    Stage(
        "artifacts",
        'helm version; dpkg-deb --version; git clone -q . "$STATE/clone"; cd "$STATE/clone"; '
        "make release; "
        ".venv/bin/python -m pytest -q --timeout 900 tests/release/getting_started.py",
        needs=_ENGINE,
    ),
)
