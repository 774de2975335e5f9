"""Replaces a lost member in idempotent steps.

Progress is derived from the member list. If the lost member's ID is listed, it is removed. The new
member is then added unless a member already has its peer URL. Rerunning the command therefore
resumes where it stopped, and never affects the new member, which has a different ID.
"""

from __future__ import annotations

import shlex
import time
from collections.abc import Mapping, Sequence
from typing import Any, Final, NamedTuple

from kvstore.cli.context import Session
from kvstore.cli.exits import CliError, describe_error
from kvstore.client import ConnectError, DeadlineError, TlsError, UnavailableError, operations
from kvstore.errors import EtcdError
from kvstore.server.urls import BadUrlError, check_advertised

_RETRY_TIMEOUT_S: Final = 15.0
"""How long to retry. A member that just reconnected is considered active only after five
seconds."""
_RETRY_INTERVAL_S: Final = 0.5
_UNKNOWN_ID: Final = 0


class ReplacementSpec(NamedTuple):
    """The lost member's ID and the attributes of its replacement."""

    lost_id: int
    name: str
    peer_urls: tuple[str, ...]
    is_learner: bool

    def command(self, endpoints: Sequence[str]) -> str:
        """Returns the command line that resumes this replacement from any step."""
        words = ["kvstore", f"--endpoints={','.join(endpoints)}", "member", "replace"]
        words += [f"{self.lost_id:x}", f"--name={self.name}"]
        words.append(f"--peer-urls={','.join(self.peer_urls)}")
        return shlex.join(words + ["--learner"] * self.is_learner)


class Replacement(NamedTuple):
    """The result of a replacement."""

    spec: ReplacementSpec
    members: Any
    """The MemberListResponse."""
    member: Any
    """The new member's entry in that list."""
    is_reachable: bool = True
    """False if the new member has started before but is now unreachable."""

    @property
    def started(self) -> bool:
        """Whether the new member has ever started, which completes the replacement."""
        return bool(self.member.name)

    @property
    def flags(self) -> dict[str, str]:
        """The extra flags needed to start the new member."""
        names = [each.name for each in self.members.members]

        def label(each: Any) -> str:
            if each.ID == self.member.ID:
                return self.spec.name
            is_unique = each.name and names.count(each.name) == 1 and each.name != self.spec.name
            return each.name if is_unique else f"{each.ID:x}"

        return {
            "name": self.spec.name,
            "initial-cluster-state": "existing",
            "initial-cluster": ",".join(
                f"{label(each)}={url}" for each in self.members.members for url in each.peerURLs
            ),
            "initial-advertise-peer-urls": ",".join(self.member.peerURLs),
        }

    @property
    def steps(self) -> tuple[str, ...]:
        """The steps to perform on the new member's host. The second refers to `flags`."""
        directories = f"--data-dir, by default {self.spec.name}.etcd, and --wal-dir"
        return (
            (
                "Stop kvstore if it is still running, and move its old data out of the way "
                f"({directories})."
            ),
            "Start it with its normal flags, overriding these:",
            "Wait until `kvstore member list` shows it as started.",
        )


def replace(
    session: Session,
    lost_id: int,
    name: str,
    peer_urls: Sequence[str],
    *,
    learner: bool,
    running: bool,
) -> Replacement:
    """Removes the lost member and adds its replacement, skipping steps that are already done.

    An empty `name` or `peer_urls` defaults to the lost member's. `running` allows replacing a
    member that still responds.
    """
    _check_arguments(name, peer_urls)
    others = _by_id(_members(session))
    lost = others.pop(lost_id, None)
    if lost is None:
        if not (name and peer_urls):
            raise _unknown_member_error(lost_id, others)
        spec = ReplacementSpec(lost_id, name, tuple(peer_urls), learner)
    else:
        urls = tuple(peer_urls or lost.peerURLs)
        spec = ReplacementSpec(lost_id, name or lost.name, urls, lost.isLearner)
        _check_spec(spec, others)
        if running:
            _switch_to_others(session, lost_id, others)
        else:
            _check_lost(session, lost)
    result = _run_steps(session, spec)
    urls = result.member.clientURLs
    return result._replace(
        is_reachable=not urls or any(_member_id_at(session, url) is not None for url in urls)
    )


def _check_arguments(name: str, peer_urls: Sequence[str]) -> None:
    """Rejects a name or URLs that `member add` or the new member's `serve` would reject."""
    if "=" in name or "," in name:
        raise CliError(
            f"invalid --name {name!r}: names in --initial-cluster cannot contain '=' or ','"
        )
    for url in peer_urls:
        try:
            problem = check_advertised(url)
        except BadUrlError as error:
            problem = str(error)
        if any(character.isspace() for character in url):
            problem = f"{url!r} contains whitespace"
        elif peer_urls.count(url) > 1:
            problem = f"{url} is listed twice"
        if problem:
            raise CliError(f"invalid --peer-urls: {problem}. No member was changed")


def _unknown_member_error(lost_id: int, others: Mapping[int, Any]) -> CliError:
    """Returns the error for a lost member that is no longer listed, so its name and URLs cannot be
    used as defaults."""
    waiting = [url for each in others.values() if not each.name for url in each.peerURLs]
    note = f" A new member at {', '.join(waiting)} is waiting to be started." if waiting else ""
    return CliError(
        f"no member has the ID {lost_id:x}.{note} If {lost_id:x} was already replaced or "
        "removed, rerun with the new member's name and peer URLs: kvstore member replace "
        f"{lost_id:x} --name=NAME --peer-urls={','.join(waiting) or 'URLS'}"
    )


def _members(session: Session) -> Any:
    return session.call(operations.member_list())


def _by_id(response: Any) -> dict[int, Any]:
    return {each.ID: each for each in response.members}


def _check_spec(spec: ReplacementSpec, others: Mapping[int, Any]) -> None:
    """Checks that the new member can be added, before the old one is removed."""
    if not spec.name:
        raise CliError(f"member {spec.lost_id:x} has no name yet; set one with --name")
    for member_id, each in others.items():
        taken = set(spec.peer_urls).intersection(each.peerURLs)
        if taken:
            raise CliError(
                f"{', '.join(sorted(taken))} belongs to another member, {member_id:x} ({each.name})"
            )


def _check_lost(session: Session, lost: Any) -> None:
    """Raises CliError if the member still responds, since it may only be slow or briefly
    partitioned."""
    for url in lost.clientURLs:
        responder_id = _member_id_at(session, url)
        if responder_id in (lost.ID, _UNKNOWN_ID):
            verdict = "is not lost: it" if responder_id else "may not be lost: a server"
            raise CliError(
                f"member {lost.ID:x} ({lost.name}) {verdict} responds at {url}. To discard its "
                "data and replace it anyway, rerun with --running"
            )


def _member_id_at(session: Session, endpoint: str) -> int | None:
    """Returns the ID of the member at `endpoint`, `_UNKNOWN_ID` for an unidentified server, or None
    if it is unreachable."""
    try:
        return int(session.call(operations.status(endpoint=endpoint)).header.member_id)
    except TlsError:
        return _UNKNOWN_ID
    except ConnectError, DeadlineError, UnavailableError:
        return None
    except EtcdError:
        return _UNKNOWN_ID


def _switch_to_others(session: Session, lost_id: int, others: Mapping[int, Any]) -> None:
    """Switches the session to the remaining members, because --endpoints may list only the one
    being removed."""
    endpoints = [
        endpoint for endpoint in session.endpoints if _member_id_at(session, endpoint) != lost_id
    ]
    session.switch_endpoints(
        (*endpoints, *(url for each in others.values() for url in each.clientURLs))
    )


def _run_steps(session: Session, spec: ReplacementSpec) -> Replacement:
    """Reads the member list and performs the next step until the replacement is complete."""
    deadline = time.monotonic() + _RETRY_TIMEOUT_S
    while True:
        try:
            response = _members(session)
            if spec.lost_id in _by_id(response):
                session.call(operations.member_remove(spec.lost_id))
                continue
            for each in response.members:
                if set(each.peerURLs) & set(spec.peer_urls):
                    return Replacement(spec, response, each)
            session.call(operations.member_add(spec.peer_urls, is_learner=spec.is_learner))
        except EtcdError as error:
            if not _is_transient(error) or time.monotonic() > deadline:
                resume_command = spec.command(session.endpoints)
                raise CliError(
                    f"{describe_error(error)}\n  to resume, run: {resume_command}"
                ) from None
            time.sleep(_RETRY_INTERVAL_S)


def _is_transient(error: Any) -> bool:
    """Returns whether the error is worth retrying."""
    return error.retryable or not error.outcome_known
