//! Extracts from the manual the code blocks that `manual.rs` names with `example!`.
#![allow(clippy::disallowed_methods, reason = "a build script reads its environment and writes files")]

use std::error::Error;
use std::fs;
use std::path::Path;

fn main() -> Result<(), Box<dyn Error>> {
    for call in include_str!("manual.rs").lines().filter_map(|line| line.trim().strip_prefix("example!(\"")) {
        let (page, number) = call.trim_end_matches(");").split_once("\", ").ok_or("example! takes a page and a number")?;
        let path = format!("../../../{page}");
        println!("cargo:rerun-if-changed={path}");
        let text = fs::read_to_string(path).map_err(|error| format!("reading {page}: {error}"))?;
        let block = text.split("```rust,no_run\n").nth(number.parse()?).and_then(|rest| rest.split_once("```"));
        let (code, _) = block.ok_or_else(|| format!("manual.rs names the `rust,no_run` block {number}, which {page} lacks"))?;
        let folder = Path::new(&std::env::var("OUT_DIR")?).join(page);
        fs::create_dir_all(&folder)?;
        fs::write(folder.join(format!("{number}.rs")), code)?;
    }
    Ok(())
}
