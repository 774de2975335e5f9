"""What an extension needs to serve RPCs and to call those of its member."""

from kvstore.frontends.grpc.authentication import (
    Authenticator,
    LoginNotAppliedError,
    actor_of,
    carries_token,
)
from kvstore.frontends.grpc.authorization import RULES, AccessRule
from kvstore.frontends.grpc.call import (
    BidiMethod,
    Call,
    Method,
    MethodTable,
    Session,
    SessionHandler,
    StreamHandler,
    StreamMethod,
    StreamWriter,
    UnaryHandler,
    UnaryMethod,
    UnaryResult,
    report_denial,
)
from kvstore.frontends.grpc.delayed_calls import AwaitableCall, await_handler
from kvstore.frontends.grpc.encoding import serialize
from kvstore.frontends.grpc.http2.client_socket import peer_name
from kvstore.frontends.grpc.in_process import CallerInfo, InProcessCalls
from kvstore.frontends.grpc.interceptors import Interceptors
from kvstore.frontends.grpc.keys import AsyncKV, delete_op, exists, prefix_end, put_op, unchanged
from kvstore.frontends.grpc.limits import LEADER_CHECKS
from kvstore.frontends.grpc.member_barrier import RESPONSE_TIMEOUT_S, MemberBarrier
from kvstore.frontends.grpc.raft_position import fetch_position
from kvstore.frontends.grpc.service import GrpcService, RpcHandler, message_types, rpc
from kvstore.frontends.grpc.services.method_table import GrpcApi
from kvstore.frontends.grpc.services.registry_permissions import identity_range
from kvstore.frontends.grpc.services.secrets import decrypt_value, key_id
from kvstore.frontends.grpc.validation import check_quota, put_cost
from kvstore.store.member.results import RaftPosition

__all__ = (
    "AccessRule",
    "AsyncKV",
    "Authenticator",
    "AwaitableCall",
    "BidiMethod",
    "Call",
    "CallerInfo",
    "GrpcApi",
    "GrpcService",
    "InProcessCalls",
    "Interceptors",
    "LEADER_CHECKS",
    "LoginNotAppliedError",
    "MemberBarrier",
    "Method",
    "MethodTable",
    "RESPONSE_TIMEOUT_S",
    "RULES",
    "RaftPosition",
    "RpcHandler",
    "Session",
    "SessionHandler",
    "StreamHandler",
    "StreamMethod",
    "StreamWriter",
    "UnaryHandler",
    "UnaryMethod",
    "UnaryResult",
    "actor_of",
    "await_handler",
    "carries_token",
    "check_quota",
    "decrypt_value",
    "delete_op",
    "exists",
    "fetch_position",
    "identity_range",
    "key_id",
    "message_types",
    "peer_name",
    "prefix_end",
    "put_cost",
    "put_op",
    "report_denial",
    "rpc",
    "serialize",
    "unchanged",
)
