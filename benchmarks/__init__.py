"""Measures txstore side by side with its peers. Run `make bench`, and see docs/explanation/benchmarks.md."""
