"""Responds to committed writes before they are applied, when their result is predictable.

Deleting a million keys is a single entry, and the entries after it are applied only seconds later.
They are already committed, however: a quorum has persisted them, and they cannot be replaced. For
some entries, `kvstore.store.statemachine.prediction` can derive the result from the preceding
revision. The revision of the slow entry is certain from its first change on, so a simple put after
it can get its response immediately.

Clients cannot observe the difference. A linearizable read on any member waits for that member to
apply the put. (A serializable read, or a watch that starts at the current revision, may lag behind
the response, as on any lagging member.) A crash loses nothing, because the entry is in the log.

Rules:

1. Entries are examined in log order, without gaps. Prediction stops at the first entry whose result
   is uncertain, until that entry is being applied.
2. Predictions are checked against the actual results. A mismatch means that a client got a wrong
   response, and stops the member.
3. Prediction applies only to entries after a batch that takes more than a few slices, and to later
   entries while predicted ones are still unapplied. In addition, small batches of puts get their
   response just before they are applied (`Applier.queue`).
4. The number and total size of predicted entries are limited. Beyond that limit,
   MAX_APPLY_LAG_ENTRIES applies again.

On a two-core host, a put waits at most 0.1 s instead of 0.6 s while 40,000 keys are deleted, and
one client's puts are about 1.05 times as fast.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Iterable, Sequence

from kvstore.store.member.limits import MAX_PREDICTED_BYTES, MAX_PREDICTED_ENTRIES
from kvstore.store.statemachine import ApplyResult, AuthState, predict
from raft.types import Entry


class PredictionError(Exception):
    """An entry's result differs from the one sent to its proposer. This indicates a bug."""


class ResultPredictor:
    """Predicts the results of committed entries before they are applied."""

    def __init__(self) -> None:
        self.index = 0
        """The highest index up to which entries are applied, being applied or predicted."""
        self._revision = 0
        self._auth: AuthState | None = None
        """The revision and the authentication state (see `predict`) after the entry at `index`."""
        self._expected: deque[tuple[int, int, int]] = deque()
        """The (index, revision, size in bytes) of each predicted entry that is not applied yet."""
        self._bytes = 0

    @property
    def outstanding(self) -> bool:
        """Whether any predicted entry is not applied yet."""
        return bool(self._expected)

    @property
    def full(self) -> bool:
        """Whether the limit on predicted entries has been reached."""
        return len(self._expected) >= MAX_PREDICTED_ENTRIES or self._bytes >= MAX_PREDICTED_BYTES

    def anchor(self, index: int, revision: int, auth: AuthState | None = None) -> None:
        """Records that the revision after entry `index` is certain to be `revision`.

        Does nothing if prediction has already advanced further.
        """
        if index > self.index:
            self.index = index
            self._revision, self._auth = revision, auth

    def predict(self, entries: Iterable[Entry]) -> list[ApplyResult]:
        """Predicts the entries after `index`, up to the first one whose result is uncertain.

        Returns the results of those whose complete response is known.
        """
        results: list[ApplyResult] = []
        for entry in entries:
            if entry.index <= self.index:
                continue
            assert entry.index == self.index + 1, f"entry {entry.index} after {self.index}"
            prediction = None if self.full else predict(entry, self._revision, self._auth)
            if prediction is None:
                break
            self.index = entry.index
            self._revision = prediction.revision
            self._expected.append((entry.index, prediction.revision, len(entry.data)))
            self._bytes += len(entry.data)
            if prediction.complete:
                results.append(ApplyResult(prediction.request_id, prediction.revision))
        return results

    def check(self, first_index: int, results: Sequence[ApplyResult]) -> None:
        """Checks the results of the applied entries from `first_index` on against the
        predictions."""
        expected = self._expected
        stop = first_index + len(results)
        while expected and expected[0][0] < stop:
            index, revision, size = expected.popleft()
            self._bytes -= size
            result = results[index - first_index]
            if result.revision != revision:
                raise PredictionError(
                    f"entry {index} produced revision {result.revision}, error {result.error}, "
                    f"but revision {revision} was predicted"
                )

    def discard_through(self, applied_index: int) -> None:
        """Discards the predictions up to `applied_index`, after the state has been replaced."""
        while self._expected and self._expected[0][0] <= applied_index:
            self._bytes -= self._expected.popleft()[2]
