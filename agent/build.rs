//! Redirects `fsync` to `fdatasync` for SQLite; see `main.rs`.

fn main() {
    println!("cargo::rerun-if-changed=build.rs");
    println!("cargo::rustc-link-arg-bins=-Wl,--wrap=fsync");
}
