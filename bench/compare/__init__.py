"""The comparison with Restate's server that the README quotes, and the targets."""
