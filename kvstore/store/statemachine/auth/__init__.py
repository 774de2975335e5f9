"""Authentication and RBAC as replicated state: users, roles, permissions and principals."""
