"""What all endpoints share: routing, permissions, forwarding and queries to other nodes."""
