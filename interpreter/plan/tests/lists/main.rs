//! The lists that placements become: of one rank, of many, and of hands that broke them.

mod broken;
mod check;
mod lists;
mod programs;
mod random;
