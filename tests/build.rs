//! Sets `cfg(without = "NAME")` for each name in `PACKETBOAT_WITHOUT`, where `tests/run` lists the downloads that
//! failed or that the caller has excluded. A test that needs one has `#[cfg_attr(without = "NAME", ignore)]`, so it is
//! reported as skipped.

fn main() {
    println!("cargo::rerun-if-env-changed=PACKETBOAT_WITHOUT");
    let names = r#""artemis", "debian13", "javaagent", "released", "testing", "upstream""#;
    println!("cargo::rustc-check-cfg=cfg(without, values({names}))");
    for name in std::env::var("PACKETBOAT_WITHOUT")
        .unwrap_or_default()
        .split_whitespace()
    {
        println!("cargo::rustc-cfg=without=\"{name}\"");
    }
}
