//! `man-pages`: generates one manual page for each command from the clap definition of the command
//! line.

use std::io;
use std::path::Path;

use clap::{Command, CommandFactory as _};
use clap_mangen::Man;

use crate::args::LowArgs;
use crate::failure::Failure;
use crate::output::Stop;

/// Writes all pages into a directory, creating it if needed. Existing pages are replaced.
pub fn write(dir: &Path) -> Result<(), Stop> {
    let mut command = LowArgs::command();
    command.build();
    let written = std::fs::create_dir_all(dir).and_then(|()| pages(&command, dir));
    Ok(written.map_err(Failure::on_path("writing the manual pages into", dir))?)
}

/// Writes the page of a command, and the pages of its subcommands.
fn pages(command: &Command, dir: &Path) -> io::Result<()> {
    let version = concat!("Kontiki ", env!("CARGO_PKG_VERSION"));
    Man::new(command.clone()).source(version).manual("Kontiki").generate_to(dir)?;
    command.get_subcommands().try_for_each(|inner| pages(inner, dir))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_command_has_a_page_that_names_its_options() {
        let folder = tempfile::tempdir().expect("a folder");
        let dir = folder.path().join("man1");
        write(&dir).expect("written");
        let page = |name: &str| {
            std::fs::read_to_string(dir.join(name))
                .unwrap_or_else(|error| panic!("{name}: {error}"))
        };
        let top = page("kontiki.1");
        for command in LowArgs::command().get_subcommands() {
            let name = command.get_name().replace('-', "\\-");
            assert!(
                top.contains(&format!("kontiki\\-{name}(1)")),
                "kontiki.1 does not name {name}: {top}"
            );
            let text = page(&format!("kontiki-{}.1", command.get_name()));
            for option in command
                .get_arguments()
                .filter(|arg| !arg.is_hide_set())
                .filter_map(clap::Arg::get_long)
            {
                assert!(
                    text.contains(&format!("\\-\\-{}", option.replace('-', "\\-"))),
                    "--{option} is not in {text}"
                );
            }
        }
        assert!(page("kontiki-server.1").contains("KONTIKI_DATA"), "variables are named");
        assert!(
            page("kontiki-node-list.1").contains("Show the nodes"),
            "commands of commands have pages"
        );
        assert!(write(&dir.join("kontiki.1")).is_err(), "a file is no directory");
    }
}
