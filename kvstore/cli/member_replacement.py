"""Puts a new member in the place of a lost one, in steps that may be repeated.

The id of the lost member tells how far this has come. While the member is listed, it must be
removed. After that the new one must be added, unless a member has its address already. So if
the command is repeated, it goes on where it was interrupted, and never touches the new member,
which has another id.
"""

from __future__ import annotations

import shlex
import time
from typing import TYPE_CHECKING, Any, Final, NamedTuple

from kvstore.cli.exits import CliError, explained
from kvstore.server.urls import BadUrlError, check_advertised

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

    from kvstore.cli.context import Session

__all__ = ("Place", "Replaced", "replace")

_PATIENCE_S: Final = 15.0
"""How long to try again. A member that has just been connected again counts only
after five seconds."""
_PAUSE_S: Final = 0.5
_SOMEBODY: Final = 0


class Place(NamedTuple):
    """Which member is lost, and what the new one must be like."""

    lost_id: int
    name: str
    peer_urls: tuple[str, ...]
    is_learner: bool

    def command(self, endpoints: Sequence[str]) -> str:
        """The command that goes on from here, wherever it was interrupted."""
        words = ["kvstore", f"--endpoints={','.join(endpoints)}", "member", "replace"]
        words += [f"{self.lost_id:x}", f"--name={self.name}"]
        words.append(f"--peer-urls={','.join(self.peer_urls)}")
        return shlex.join(words + ["--learner"] * self.is_learner)


class Replaced(NamedTuple):
    """The member that has the place now."""

    place: Place
    members: Any
    """The MemberListResponse."""
    member: Any
    """The new member in that list."""
    answers: bool = True
    """False if the member has run before, but does not run now."""

    @property
    def started(self) -> bool:
        """Whether the member runs, or has run, so that nothing is left to do."""
        return bool(self.member.name)

    @property
    def flags(self) -> dict[str, str]:
        """The flags with which the new member must be started, beside its usual ones."""
        names = [each.name for each in self.members.members]

        def label(each: Any) -> str:
            if each.ID == self.member.ID:
                return self.place.name
            is_clear = each.name and names.count(each.name) == 1 and each.name != self.place.name
            return each.name if is_clear else f"{each.ID:x}"

        return {
            "name": self.place.name,
            "initial-cluster-state": "existing",
            "initial-cluster": ",".join(
                f"{label(each)}={url}" for each in self.members.members for url in each.peerURLs
            ),
            "initial-advertise-peer-urls": ",".join(self.member.peerURLs),
        }

    @property
    def steps(self) -> tuple[str, ...]:
        """What to do on the machine of the new member, in this order. The second
        step needs the flags."""
        directories = f"--data-dir, by default {self.place.name}.etcd, and --wal-dir"
        return (
            f"Stop kvstore if it still runs, and move its old data away ({directories}).",
            "Start it with its usual flags, except for these:",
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
) -> Replaced:
    """Removes the lost member, if it is still there, and adds the new one, if it is not there yet.

    Whatever is not given stays as it was. `running` allows this even if the lost
    member still answers.
    """
    _check_arguments(name, peer_urls)
    others = _by_id(_members(session))
    lost = others.pop(lost_id, None)
    if lost is None:
        if not (name and peer_urls):
            raise _nothing_known(lost_id, others)
        place = Place(lost_id, name, tuple(peer_urls), learner)
    else:
        urls = tuple(peer_urls or lost.peerURLs)
        place = Place(lost_id, name or lost.name, urls, lost.isLearner)
        _check_place(place, others)
        if running:
            _turn_to_others(session, lost_id, others)
        else:
            _check_lost(session, lost)
    found = _put_in_place(session, place)
    urls = found.member.clientURLs
    return found._replace(answers=not urls or any(_who(session, url) is not None for url in urls))


def _check_arguments(name: str, peer_urls: Sequence[str]) -> None:
    """Rejects a name or URLs that `member add` or the new member's `serve` would reject."""
    if "=" in name or "," in name:
        raise CliError(f"invalid --name {name!r}: --initial-cluster cannot hold '=' or ','")
    for url in peer_urls:
        try:
            problem = check_advertised(url)
        except BadUrlError as error:
            problem = str(error)
        if any(character.isspace() for character in url):
            problem = f"{url!r} contains whitespace"
        elif peer_urls.count(url) > 1:
            problem = f"{url} is given twice"
        if problem:
            raise CliError(f"invalid --peer-urls: {problem}. No member was changed")


def _nothing_known(lost_id: int, others: Mapping[int, Any]) -> CliError:
    """The error if the lost member is not listed any more. Nobody knows then what the
    new one must be like."""
    waiting = [url for each in others.values() if not each.name for url in each.peerURLs]
    found = f" A new member waits to be started at {', '.join(waiting)}." if waiting else ""
    return CliError(
        f"no member has the ID {lost_id:x}.{found} If {lost_id:x} was replaced or removed, repeat "
        "this with the name of the new member, and where it listens for the others: kvstore member "
        f"replace {lost_id:x} --name=NAME --peer-urls={','.join(waiting) or 'URLS'}"
    )


def _members(session: Session) -> Any:
    from kvstore.client import operations

    return session.call(operations.member_list())


def _by_id(answer: Any) -> dict[int, Any]:
    return {each.ID: each for each in answer.members}


def _check_place(place: Place, others: Mapping[int, Any]) -> None:
    """Raises if the new member could not be added, before the old one is removed for it."""
    if not place.name:
        raise CliError(f"member {place.lost_id:x} never said its name: give one with --name")
    for member_id, each in others.items():
        taken = set(place.peer_urls).intersection(each.peerURLs)
        if taken:
            raise CliError(
                f"{', '.join(sorted(taken))} belongs to another member, {member_id:x} ({each.name})"
            )


def _check_lost(session: Session, lost: Any) -> None:
    """Raises if the member answers, because one that is only slow or cut off for a
    moment is not lost."""
    for url in lost.clientURLs:
        found = _who(session, url)
        if found in (lost.ID, _SOMEBODY):
            seems = "is not lost: it" if found else "may not be lost: somebody"
            raise CliError(
                f"member {lost.ID:x} ({lost.name}) {seems} answers at {url}. To give up what it "
                "has and replace it all the same, repeat the command with --running"
            )


def _who(session: Session, endpoint: str) -> int | None:
    """The ID of the member that answers there, _SOMEBODY if it does not say, or None
    if nobody answers."""
    from kvstore.client import ConnectError, DeadlineError, TlsError, UnavailableError, operations
    from kvstore.errors import EtcdError

    try:
        return int(session.call(operations.status(endpoint=endpoint)).header.member_id)
    except TlsError:
        return _SOMEBODY
    except (ConnectError, DeadlineError, UnavailableError):
        return None
    except EtcdError:
        return _SOMEBODY


def _turn_to_others(session: Session, lost_id: int, others: Mapping[int, Any]) -> None:
    """Sends further calls to the other members, because a removed member answers no more, and
    --endpoints may name nobody else."""
    given = [where for where in session.endpoints if _who(session, where) != lost_id]
    session.turn_to((*given, *(url for each in others.values() for url in each.clientURLs)))


def _put_in_place(session: Session, place: Place) -> Replaced:
    """Checks the members and does the next step, until nothing is left to do."""
    from kvstore.client import operations
    from kvstore.errors import EtcdError

    deadline = time.monotonic() + _PATIENCE_S
    while True:
        try:
            answer = _members(session)
            if place.lost_id in _by_id(answer):
                session.call(operations.member_remove(place.lost_id))
                continue
            for each in answer.members:
                if set(each.peerURLs) & set(place.peer_urls):
                    return Replaced(place, answer, each)
            session.call(operations.member_add(place.peer_urls, is_learner=place.is_learner))
        except EtcdError as error:
            if not _passes(error) or time.monotonic() > deadline:
                again = place.command(session.endpoints)
                raise CliError(f"{explained(error)}\n  to go on from here: {again}") from None
            time.sleep(_PAUSE_S)


def _passes(error: Any) -> bool:
    """Whether another attempt may succeed."""
    from kvstore import errors

    # Earlier versions say "not found" about an addition if the id that they have given it
    # was used before.
    return error.retryable or not error.outcome_known or error == errors.MEMBER_NOT_FOUND
