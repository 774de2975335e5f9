"""Distributed coordination recipes, implemented once for both clients.

`steps` defines the generator protocol that recipes use. `wait_queue` implements the FIFO queue
that most of them build on, and `holder` the handling of leases. See docs/reference/recipes.md for
usage.
"""

from typing import TYPE_CHECKING, Any

from kvstore.client import lazy

if TYPE_CHECKING:
    from kvstore.client.recipes.barrier import BarrierRecipe, DoubleBarrierRecipe
    from kvstore.client.recipes.counter import CounterRecipe, Number
    from kvstore.client.recipes.holder import HolderRecipe
    from kvstore.client.recipes.lock import (
        ExclusiveRecipe,
        LeadershipRecipe,
        LockRecipe,
        ReadLockRecipe,
        SemaphoreRecipe,
        WriteLockRecipe,
        current_leader,
    )
    from kvstore.client.recipes.maintenance import disarm, health, move_leader
    from kvstore.client.recipes.partitioner import (
        Division,
        PartitionerRecipe,
        PartitionState,
        divide,
    )
    from kvstore.client.recipes.party import PartyRecipe
    from kvstore.client.recipes.queue import PRIORITY_DEFAULT, LockingQueueRecipe, QueueRecipe
    from kvstore.client.recipes.steps import (
        UNLIMITED,
        Bounded,
        Grant,
        Limits,
        RecipeGenerator,
        Revoke,
        Sleep,
        Step,
        WaitChange,
        WaitDeleted,
    )
    from kvstore.client.recipes.tree import Tree, TreeChange, TreeEvent, read_tree
    from kvstore.client.recipes.wait_queue import (
        Claim,
        Contender,
        claim,
        contenders,
        enqueue,
        leader,
        proclaim,
        queue_key,
        queue_prefix,
        resign,
        unexpected_response,
        wait_for_predecessors,
    )

__all__ = (
    "PRIORITY_DEFAULT",
    "UNLIMITED",
    "BarrierRecipe",
    "Bounded",
    "Claim",
    "Contender",
    "CounterRecipe",
    "Division",
    "DoubleBarrierRecipe",
    "ExclusiveRecipe",
    "Grant",
    "HolderRecipe",
    "LeadershipRecipe",
    "Limits",
    "LockRecipe",
    "LockingQueueRecipe",
    "Number",
    "PartitionState",
    "PartitionerRecipe",
    "PartyRecipe",
    "QueueRecipe",
    "ReadLockRecipe",
    "RecipeGenerator",
    "Revoke",
    "SemaphoreRecipe",
    "Sleep",
    "Step",
    "Tree",
    "TreeChange",
    "TreeEvent",
    "WaitChange",
    "WaitDeleted",
    "WriteLockRecipe",
    "claim",
    "contenders",
    "current_leader",
    "disarm",
    "divide",
    "enqueue",
    "health",
    "leader",
    "move_leader",
    "proclaim",
    "queue_key",
    "queue_prefix",
    "read_tree",
    "resign",
    "unexpected_response",
    "wait_for_predecessors",
)

_MODULES = (
    "steps",
    "wait_queue",
    "holder",
    "party",
    "lock",
    "maintenance",
    "tree",
    "barrier",
    "counter",
    "partitioner",
    "queue",
)


def __getattr__(name: str) -> Any:
    return lazy.find(__name__, name, *_MODULES)
