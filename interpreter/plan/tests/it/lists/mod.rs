//! Instruction lists of placements: on one rank, on many, and deliberately broken.

mod broken;
mod check;
mod lowering;
mod programs;
mod random;
