"""Finds the cluster and the ID of a member that was added with `member add`.

Any single peer may lag behind the entry that added the member, or belong to another cluster. A peer
that lists the member is therefore trusted immediately, but only a leader is trusted to report that
it is missing.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Sequence

from kvstore.base.tasks import running
from kvstore.store.member.config import MemberConfig
from kvstore.store.member.data.empty_start import ReportWaiting, has_run, report_progress
from kvstore.store.member.errors import (
    ClusterUnreachableError,
    ConfigurationError,
    NotAMemberError,
    StartupError,
)
from kvstore.store.member.limits import JOIN_RETRY_S
from kvstore.store.member.transport import LEADER_QUERY, Cluster, PeerNetwork
from kvstore.store.statemachine.membership import MemberRecord

_LOG = logging.getLogger(__name__)
_GRACE_ELECTIONS = 2
"""A leader that has lost its quorum steps down within this many election timeouts."""
_TLS_REMEDY = (
    "TLS probably failed: --peer-cert-file must be signed by the cluster's peer CA and include "
    "this host's address, and --peer-trusted-ca-file must contain that CA. To add the address, run "
    "`kvstore cert init DIR --host=ADDRESS` on the cluster's existing certificate directory and "
    "copy the files here. The other members log why they reject a certificate."
)


class ClusterSearch:
    """Polls the other members of --initial-cluster until one of them lists this member."""

    def __init__(
        self, config: MemberConfig, network: PeerNetwork, own: Sequence[str], others: Sequence[str]
    ) -> None:
        self._config = config
        self._network = network
        self._own = sorted(own)
        self._others = others
        self._responses: dict[str, Cluster] = {}
        """The latest response from each URL."""
        self._errors: dict[str, Exception] = {}
        """The latest failure of each URL."""
        self._loop = asyncio.get_running_loop()
        self._grace_end = self._loop.time() + _GRACE_ELECTIONS * config.election_ms / 1000
        self._result: asyncio.Future[tuple[Cluster, MemberRecord]] = self._loop.create_future()

    async def run(
        self, report_waiting: ReportWaiting, timeout_s: float
    ) -> tuple[Cluster, MemberRecord]:
        """Returns the cluster and this member's record in it.

        Raises StartupError if a leader contradicts the flags, or if no peer responds within
        `timeout_s`.
        """
        try:
            with running(
                *map(self._poll, self._others), report_progress(self._reason, report_waiting)
            ):
                await asyncio.wait([self._result], timeout=timeout_s)
                if not self._responses:
                    raise ClusterUnreachableError(
                        f"cannot fetch the member list from any of {self._unresponsive()}. "
                        f"{self._remedy()}"
                    )
                return await self._result
        finally:
            report_waiting("")

    async def _poll(self, url: str) -> None:
        while not self._result.done():
            is_late = self._loop.time() >= self._grace_end
            try:
                self._responses[url] = await self._network.fetch_cluster(url, LEADER_QUERY)
            except (OSError, EOFError, TimeoutError) as error:
                _LOG.debug("no response from %s: %s", url, error)
                self._errors[url] = error
            else:
                self._evaluate(url, is_late)
            await asyncio.sleep(JOIN_RETRY_S)

    def _evaluate(self, url: str, is_late: bool) -> None:
        if self._result.done():
            return
        cluster = self._responses[url]
        outcome = self._own_record(cluster)
        if isinstance(outcome, StartupError):
            if is_late and _is_from_leader(url, cluster):
                self._result.set_exception(outcome)
        elif not has_run(outcome) or is_late or _is_from_leader(url, cluster):
            # A member that has already run is rejected. A lagging peer may still list the member
            # that this one replaces, so give the other peers time to respond.
            self._result.set_result((cluster, outcome))

    def _own_record(self, cluster: Cluster) -> MemberRecord | StartupError:
        """Returns this member's record in `cluster`, or an error if the flags do not match it."""
        member = next((m for m in cluster.members if sorted(m.peer_urls) == self._own), None)
        if member is None:
            listed = "; ".join(", ".join(m.peer_urls) for m in cluster.members)
            return NotAMemberError(
                f"the cluster has no member at {', '.join(self._own)} (it has {listed}). Run "
                "`member add` for this member first."
            )
        if len(cluster.members) != len(self._config.initial_cluster):
            return ConfigurationError(
                f"the cluster has {len(cluster.members)} members, but --initial-cluster has "
                f"{len(self._config.initial_cluster)}. Use the flags that `member add` printed."
            )
        return member

    def _unresponsive(self) -> str:
        """Lists the URLs that have never responded, each with its latest failure."""
        return ", ".join(
            f"{url} ({cause})" if (cause := str(self._errors.get(url, ""))) else url
            for url in self._others
            if url not in self._responses
        )

    def _remedy(self) -> str:
        # A peer that rejects the address or name in a certificate closes the connection without a
        # TLS alert, so every failure on an open TLS port counts.
        if any(
            url.startswith(("https:", "unixs:"))
            and isinstance(error, ConnectionError)
            and not isinstance(error, ConnectionRefusedError)
            for url, error in self._errors.items()
        ):
            return _TLS_REMEDY
        return "Check that these members are running and that this host can reach their peer ports."

    def _reason(self) -> str:
        reason = "waiting for a peer that lists this member as added"
        if unresponsive := self._unresponsive():
            reason += f"; no response from {unresponsive}"
        for url, cluster in self._responses.items():
            if isinstance(outcome := self._own_record(cluster), StartupError):
                return f"{reason}; {url}, which may be out of date, reports: {outcome}"
        return reason


def _is_from_leader(url: str, cluster: Cluster) -> bool:
    """Returns whether the member at `url` is the leader."""
    leader_id = cluster.requested_status.leader_id
    return any(member.id == leader_id and url in member.peer_urls for member in cluster.members)
