//! Backward compatibility: released spools, messages and names keep working, and the previous release interoperates with
//! the current one. `tests/fixtures/released/` contains a directory per released commit, and its `commits.txt` lists them in order.

mod links;
mod mesh;
mod messages;
mod names;
mod rejections;
mod spools;
mod versions;
