//! The modules of all library crates, and which of them import each other.

use std::collections::BTreeMap;

use syn::{Attribute, Item, UseTree};

use crate::sources::Source;

/// What a name stands for.
#[derive(Clone)]
enum Target {
    /// A module, by its path.
    Module(String),
    /// Any other item, by the path of the module that defines it.
    ItemOf(String),
}

enum Meaning {
    Defined(Target),
    Imported(Vec<String>),
}

struct Binding {
    name: String,
    meaning: Meaning,
}

/// The library crates of a workspace, without their tests.
#[derive(Default)]
pub struct Tree {
    modules: BTreeMap<String, Vec<Binding>>,
}

/// Where the files of a module's children are looked for.
struct Location<'a> {
    sources: &'a [Source],
    module: String,
    folder: String,
}

fn is_for_tests(attributes: &[Attribute]) -> bool {
    let mut conditions = attributes.iter().filter(|attribute| attribute.path().is_ident("cfg"));
    conditions.any(|attribute| {
        attribute.parse_args::<syn::Ident>().is_ok_and(|name| name == "test" || name == "doctest")
    })
}

impl Tree {
    /// Reads every crate that has a `crates/NAME/src/lib.rs`.
    pub fn read(sources: &[Source]) -> Self {
        let mut tree = Self::default();
        for source in sources {
            let Some(name) = source
                .path
                .strip_prefix("crates/")
                .and_then(|path| path.strip_suffix("/src/lib.rs"))
            else {
                continue;
            };
            let at = Location {
                sources,
                module: name.replace('-', "_"),
                folder: format!("crates/{name}/src"),
            };
            tree.add_file(&at, std::slice::from_ref(&source.path));
        }
        tree
    }

    fn add_file(&mut self, at: &Location, candidates: &[String]) {
        let source = at.sources.iter().find(|source| candidates.contains(&source.path));
        let source = source
            .unwrap_or_else(|| panic!("the module {} is in none of {candidates:?}", at.module));
        let file = syn::parse_file(&source.text)
            .unwrap_or_else(|error| panic!("parsing {}: {error}", source.path));
        self.add_items(at, file.items);
    }

    fn add_items(&mut self, at: &Location, items: Vec<Item>) {
        self.modules.entry(at.module.clone()).or_default();
        for item in items {
            match item {
                Item::Mod(child) if !is_for_tests(&child.attrs) => self.add_module(at, child),
                Item::Use(import) if !is_for_tests(&import.attrs) => {
                    self.add_import(&at.module, Vec::new(), &import.tree)
                }
                _ => {}
            }
        }
    }

    fn add_module(&mut self, at: &Location, child: syn::ItemMod) {
        let module = format!("{}::{}", at.module, child.ident);
        let folder = format!("{}/{}", at.folder, child.ident);
        self.bind(
            &at.module,
            child.ident.to_string(),
            Meaning::Defined(Target::Module(module.clone())),
        );

        let files = [format!("{folder}.rs"), format!("{folder}/mod.rs")];
        let inside = Location { sources: at.sources, module, folder };
        match child.content {
            Some((_, items)) => self.add_items(&inside, items),
            None => self.add_file(&inside, &files),
        }
    }

    fn add_import(&mut self, module: &str, mut path: Vec<String>, tree: &UseTree) {
        let (last, alias) = match tree {
            UseTree::Path(step) => {
                path.push(step.ident.to_string());
                return self.add_import(module, path, &step.tree);
            }
            UseTree::Group(group) => {
                return group
                    .items
                    .iter()
                    .for_each(|tree| self.add_import(module, path.clone(), tree));
            }
            UseTree::Glob(_) => return,
            UseTree::Name(name) => (&name.ident, None),
            UseTree::Rename(rename) => (&rename.ident, Some(rename.rename.to_string())),
        };
        path.extend((last != "self").then(|| last.to_string()));
        let name =
            alias.or_else(|| path.last().cloned()).expect("invariant: `self` follows a path");
        self.bind(module, name, Meaning::Imported(path));
    }

    fn bind(&mut self, module: &str, name: String, meaning: Meaning) {
        self.modules.entry(module.to_owned()).or_default().push(Binding { name, meaning });
    }

    /// Returns each import of a workspace item as (importing module, defining module).
    pub fn imports(&self) -> Vec<(String, String)> {
        let mut found = Vec::new();
        for (module, bindings) in &self.modules {
            for binding in
                bindings.iter().filter(|binding| matches!(binding.meaning, Meaning::Imported(_)))
            {
                if let Some(Target::Module(path) | Target::ItemOf(path)) =
                    self.meaning(module, binding)
                {
                    found.push((module.clone(), path));
                }
            }
        }
        found
    }

    /// Follows re-exports to the definition. Returns `None` for an item of a crate outside the
    /// workspace.
    fn meaning(&self, module: &str, binding: &Binding) -> Option<Target> {
        let path = match &binding.meaning {
            Meaning::Defined(target) => return Some(target.clone()),
            Meaning::Imported(path) => path,
        };

        let is_local = ["self", "super", "crate"].contains(&path[0].as_str())
            || self.find(module, &path[0], binding).is_some();
        let mut target = match is_local {
            true => self.step(module, &path[0], binding)?,
            false => {
                self.modules.contains_key(&path[0]).then(|| Target::Module(path[0].clone()))?
            }
        };
        for name in &path[1..] {
            if let Target::Module(inside) = &target {
                target = self.step(inside, name, binding)?;
            }
        }
        Some(target)
    }

    /// Resolves one segment of the path of `import`. A name that a module neither imports nor gives
    /// to a child is its own item.
    fn step(&self, from: &str, name: &str, import: &Binding) -> Option<Target> {
        match (name, self.find(from, name, import)) {
            ("self", _) => Some(Target::Module(from.to_owned())),
            ("crate", _) => from.split("::").next().map(|root| Target::Module(root.to_owned())),
            ("super", _) => {
                from.rsplit_once("::").map(|(parent, _)| Target::Module(parent.to_owned()))
            }
            (_, Some(binding)) => self.meaning(from, binding),
            (_, None) => Some(Target::ItemOf(from.to_owned())),
        }
    }

    /// Looks a name up, modules first. In `use name::name`, the first segment is not the name that
    /// `import` itself binds.
    fn find(&self, module: &str, name: &str, import: &Binding) -> Option<&Binding> {
        let named = self.modules[module]
            .iter()
            .filter(|binding| binding.name == name && !std::ptr::eq(*binding, import));
        named.min_by_key(|binding| matches!(binding.meaning, Meaning::Imported(_)))
    }
}
