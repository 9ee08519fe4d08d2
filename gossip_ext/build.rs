//! Passes the optimisation level to the crate, so that benchmarks can recognise a development build.

fn main() -> Result<(), std::env::VarError> {
    println!("cargo::rerun-if-changed=build.rs");
    println!("cargo::rustc-env=OPT_LEVEL={}", std::env::var("OPT_LEVEL")?);
    Ok(())
}
