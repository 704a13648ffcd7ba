//! Tests of the verdict and the board.
