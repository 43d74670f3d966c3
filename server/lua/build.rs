//! Builds Lua from the sources in `lua-src`, with `src/string_hash.h`.

use std::env;
use std::error::Error;
use std::process::Command;

const HEADER: &str = "src/string_hash.h";

fn main() -> Result<(), Box<dyn Error>> {
    // `lua-src` takes compiler flags only from the environment, so this program runs itself with them.
    let flags = env::var("CFLAGS").unwrap_or_default();
    if !flags.contains(HEADER) {
        let status = Command::new(env::current_exe()?).env("CFLAGS", format!("{flags} -include {HEADER}")).status()?;
        return if status.success() { Ok(()) } else { Err("Lua cannot be built".into()) };
    }
    let lua = lua_src::Build::new().try_build(lua_src::Lua51)?;
    println!("cargo::rerun-if-changed={HEADER}");
    println!("cargo::rustc-link-search=native={}", lua.lib_dir().display());
    // Whole, since mlua comes after this crate on the linker's command line.
    lua.libs().iter().for_each(|name| println!("cargo::rustc-link-lib=static:+whole-archive={name}"));
    Ok(())
}
