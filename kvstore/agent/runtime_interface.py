"""A running agent and its processes, for extensions. It imports gRPC."""

from kvstore.agent.agent import Agent
from kvstore.agent.child_process import ChildProcess
from kvstore.agent.guardian import descendants
from kvstore.agent.health import LOCAL_HOST
from kvstore.agent.registration import PERMANENT_ERRORS, RegistrationRejectedError

__all__ = (
    "Agent",
    "ChildProcess",
    "LOCAL_HOST",
    "PERMANENT_ERRORS",
    "RegistrationRejectedError",
    "descendants",
)
