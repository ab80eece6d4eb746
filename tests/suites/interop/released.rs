//! Backward compatibility: released spools and names keep working, and released binaries interoperate with the current
//! one. `tests/fixtures/released/` contains a directory per released commit, and its `commits.txt` lists them in order.

mod chain;
mod columnar;
mod links;
mod mesh;
mod names;
mod rejections;
mod spools;
mod versions;
