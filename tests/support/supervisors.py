"""A supervisor for the parts of a member that a test runs alone."""

from kvstore.base.metrics import Metrics
from kvstore.base.supervisor import Supervisor


def new_supervisor() -> Supervisor:
    return Supervisor(Metrics().task_failures)
