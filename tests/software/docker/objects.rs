//! Nodes, networks, secrets and stacks through the API.
