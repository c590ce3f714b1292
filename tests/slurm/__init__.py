"""Tests of the sbatch recipe on a real Slurm cluster."""
