//! Usage: `bindings MODULE.wasm DIRECTORY`. Writes `iroh_wasm.js` and `iroh_wasm_bg.wasm` into the directory.
//!
//! Calling the library takes a fraction of the time that installing the wasm-bindgen command does.

use std::{env, error::Error};

use wasm_bindgen_cli_support::Bindgen;

fn main() -> Result<(), Box<dyn Error>> {
    let arguments: Vec<_> = env::args_os().skip(1).collect();
    let [module, directory] = &arguments[..] else {
        return Err("usage: bindings MODULE.wasm DIRECTORY".into());
    };
    Bindgen::new()
        .input_path(module)
        .web(true)?
        .omit_default_module_path(false)
        .remove_name_section(true)
        .remove_producers_section(true)
        .generate(directory)?;
    Ok(())
}
