"""The HTTP ingress, where clients call handlers, complete awakeables and fetch results."""
