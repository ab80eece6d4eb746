//! Everything that was released keeps working: its spools, its names, and its binaries beside today's.
//! `tests/released/` has a folder for each released commit, and `commits.txt` there has their order.

mod chain;
mod links;
mod mesh;
mod names;
mod refusals;
mod spools;
mod versions;
