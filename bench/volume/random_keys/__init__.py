"""What calls with random keys cost a full node, and what its sorted runs cost everything else."""
