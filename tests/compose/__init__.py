"""Tests for compose/: its scripts and files, and the containerized swarm on an offline Docker engine."""
