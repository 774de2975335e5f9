"""The definitions of health checks, for extensions. It performs no I/O."""

from kvstore.model.checks import limits
from kvstore.model.checks.addresses import BadAddressError, is_host, is_ip, split_address
from kvstore.model.checks.limits import NAME_CHARS_MAX, OUTPUT_BYTES_MAX
from kvstore.model.checks.spec import (
    RESERVED_HEADERS,
    BadCheckError,
    Check,
    CommandProbe,
    GrpcProbe,
    HttpProbe,
    Probe,
    TcpProbe,
    split_url,
    validate,
)
from kvstore.model.checks.thresholds import (
    CheckStatus,
    ProbeResult,
    ThresholdState,
    truncate_output,
)
from kvstore.model.limits import CHECKS_MAX

__all__ = (
    "BadAddressError",
    "BadCheckError",
    "CHECKS_MAX",
    "Check",
    "CheckStatus",
    "CommandProbe",
    "GrpcProbe",
    "HttpProbe",
    "NAME_CHARS_MAX",
    "OUTPUT_BYTES_MAX",
    "Probe",
    "ProbeResult",
    "RESERVED_HEADERS",
    "TcpProbe",
    "ThresholdState",
    "is_host",
    "is_ip",
    "limits",
    "split_address",
    "split_url",
    "truncate_output",
    "validate",
)
