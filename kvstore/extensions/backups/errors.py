"""The errors of backup destinations. Their messages are addressed to the operator."""


class BackupError(Exception):
    """A backup or its destination cannot be used."""


class CorruptBackupError(BackupError):
    """A backup or its manifest is truncated or modified."""


class MissingObjectError(BackupError):
    """A file does not exist in the destination."""


class UnreadableObjectError(BackupError):
    """The destination responds, but one file cannot be read, as when another user owns it."""
