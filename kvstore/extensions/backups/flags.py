"""The flags for scheduled backups (not in etcd)."""

from __future__ import annotations

from kvstore.base.flag import Flag, FlagType, implemented

BACKUP_FLAGS: tuple[Flag, ...] = (
    implemented(
        "backup-destination",
        FlagType.TEXT,
        "",
        "Enable scheduled backups, and store them in this directory or at s3://bucket/prefix.",
        is_extension=True,
    ),
    implemented(
        "backup-interval",
        FlagType.DURATION,
        "1h",
        "Time between the cluster's scheduled backups, at least 1s.",
        is_extension=True,
    ),
    implemented(
        "backup-retain-count",
        FlagType.INT,
        "24",
        "Number of most recent backups to keep, regardless of their age. With 0, only "
        "--backup-retain-age applies. If both are 0, all backups are kept.",
        is_extension=True,
    ),
    implemented(
        "backup-retain-age",
        FlagType.DURATION,
        "0s",
        "Also keep every backup that is younger than this, such as 168h.",
        is_extension=True,
    ),
    implemented(
        "backup-timeout",
        FlagType.DURATION,
        "30m",
        "Maximum time to write and verify one backup.",
        is_extension=True,
    ),
    implemented(
        "backup-encryption-key-file",
        FlagType.TEXT,
        "",
        "Path to the key file with which to encrypt scheduled backups.",
        is_extension=True,
    ),
    implemented(
        "backup-s3-endpoint",
        FlagType.TEXT,
        "",
        "URL of an S3-compatible server (default: AWS). Credentials and the region come from "
        "the standard AWS variables and files.",
        is_extension=True,
    ),
    implemented(
        "backup-s3-sse",
        FlagType.TEXT,
        "",
        "Server-side encryption to request from S3: AES256, aws:kms or aws:kms:dsse (default: "
        "the bucket's setting).",
        is_extension=True,
    ),
    implemented(
        "backup-s3-sse-kms-key-id",
        FlagType.TEXT,
        "",
        "ID or ARN of the KMS key for --backup-s3-sse=aws:kms.",
        is_extension=True,
    ),
)
