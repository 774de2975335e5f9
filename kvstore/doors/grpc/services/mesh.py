"""The Mesh service, kvstore.mesh.v1. Its handlers are imported on first use."""

from __future__ import annotations

from collections.abc import AsyncIterator
from functools import partial
from typing import TYPE_CHECKING, Any

from kvstore.base.fair_threads import Turns
from kvstore.base.loading import load
from kvstore.doors.grpc.call import Call, MethodTable
from kvstore.doors.grpc.documents import Documents
from kvstore.doors.grpc.guard import Guard
from kvstore.doors.grpc.proxies import Proxies
from kvstore.doors.grpc.service import Answering, Service, answers
from kvstore.errors import Code, EtcdError
from kvstore.model.names import Invalid
from kvstore.pb import mesh_pb2 as pb
from kvstore.registry.service import RegistryService

if TYPE_CHECKING:
    from kvstore.doors.grpc.services.mesh_following import MeshFollowing

__all__ = ("MeshApi",)


class MeshApi(Service):
    """Dispatches each RPC by name to a lazily imported handler."""

    path = "/kvstore.mesh.v1.Mesh/"
    speaker = "mesh"

    def __init__(
        self, registry: RegistryService, guard: Guard, documents: Documents, proxies: Proxies
    ) -> None:
        super().__init__(registry.node, guard)
        self._catalog = registry.catalog
        self._documents = documents
        self._proxies = proxies
        self._answers: dict[str, Answering] | None = None
        self._following: MeshFollowing | None = None

    def register(self, table: MethodTable) -> None:
        """Registers the service's methods. Learners serve only the read-only ones."""
        super().register(table)
        for name, reads in (
            ("Apply", False),
            ("Get", True),
            ("Delete", False),
            ("Lint", True),
            ("Explain", True),
        ):
            self._add(table, name, partial(self._pass_on, name), learner=reads)

    @answers("Follow", learner=True)
    async def _follow(self, request: pb.FollowRequest, call: Call) -> AsyncIterator[bytes]:
        if self._following is None:
            await load("kvstore.doors.grpc.services.mesh_following")
            from kvstore.doors.grpc.services.mesh_following import MeshFollowing

            self._following = self._following or MeshFollowing(
                self._node.users, self._catalog, self._documents
            )
        self._guard.identify(call.asker)
        try:
            async for message in self._following.follow(request, call):
                yield message
        except Invalid as error:
            raise EtcdError(Code.INVALID_ARGUMENT, f"mesh: {error}") from None

    async def _pass_on(self, name: str, request: Any, call: Call) -> Any:
        if self._answers is None:
            await load("kvstore.doors.grpc.services.mesh_changes")
            await load("kvstore.doors.grpc.services.mesh_questions")
            self._answers = self._parts()
        self._guard.identify(call.asker)
        return await self._answers[name](request, call)

    def _parts(self) -> dict[str, Answering]:
        from kvstore.doors.grpc.services.mesh_changes import MeshChanges
        from kvstore.doors.grpc.services.mesh_questions import MeshQuestions

        node, catalog = self._node, self._catalog
        # Concurrent jobs would only slow down each other and the event loop. The queue is limited
        # because each waiting job holds a request of up to 2 MB.
        threads = Turns(at_once=1, waiting_of_one_max=32)
        changes = MeshChanges(node, catalog, self._documents, threads)
        questions = MeshQuestions(node.users, catalog, self._documents, self._proxies, threads)
        return {
            "Apply": changes.apply,
            "Delete": changes.delete,
            "Get": questions.get,
            "Lint": questions.lint,
            "Explain": questions.explain,
        }
