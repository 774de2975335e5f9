"""What all of Consul's handlers share: parsing, filtering, long polling and responses."""
