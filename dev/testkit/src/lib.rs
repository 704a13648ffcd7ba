//! Helpers shared by the tests, benchmarks and experiments.
