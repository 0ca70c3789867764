"""Tests of invariants that must hold however often processes are killed."""
