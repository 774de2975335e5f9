"""Running health checks and restricting their targets, for extensions."""

from kvstore.model.checks.probes import Prober, Target, address_of, one_line, run_command
from kvstore.model.checks.scheduler import ProbeRunner, Scheduler
from kvstore.model.checks.target_policy import TargetError, TargetPolicy, destinations, is_loopback

__all__ = (
    "ProbeRunner",
    "Prober",
    "Scheduler",
    "Target",
    "TargetError",
    "TargetPolicy",
    "address_of",
    "destinations",
    "is_loopback",
    "one_line",
    "run_command",
)
