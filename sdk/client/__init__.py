"""Clients that call handlers from ordinary code, through the server's ingress."""
