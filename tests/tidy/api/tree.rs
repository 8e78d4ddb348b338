//! The modules and items of all library crates, and the resolution of names among them.

use std::collections::BTreeMap;

use proc_macro2::TokenStream;
use quote::ToTokens;
use syn::{Attribute, Item, UseTree, Visibility};

use super::tokens;
use crate::sources::Source;

/// What a name stands for.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Target {
    /// A module, by its path.
    Module(String),
    /// One of [`Tree::items`].
    Item(usize),
    /// An enum variant, or an item of a crate outside the workspace, identified by its name.
    Foreign(String),
}

/// An item with the place where it is defined.
pub struct Defined {
    /// The path of its module.
    pub module: String,
    /// Whether it comes from the protobuf compiler.
    pub generated: bool,
    /// Whether it is `#[doc(hidden)]`.
    pub hidden: bool,
    /// Its syntax.
    pub item: Item,
}

enum Meaning {
    Defined(Target),
    Imported(Vec<String>),
}

struct Binding {
    name: String,
    access: Access,
    meaning: Meaning,
}

/// Who may use a name.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Access {
    Private,
    /// Public, but `#[doc(hidden)]`: meant only for the workspace's other crates.
    Hidden,
    Documented,
}

impl Access {
    fn of(visibility: &Visibility, attributes: &[Attribute]) -> Self {
        match (is_public(visibility), is_hidden(attributes)) {
            (false, _) => Self::Private,
            (true, true) => Self::Hidden,
            (true, false) => Self::Documented,
        }
    }
}

/// A public name of a module.
pub struct Export<'a> {
    /// The name, without the module's path.
    pub name: &'a str,
    /// What it stands for.
    pub target: Target,
    /// Whether its definition or its `pub use` is `#[doc(hidden)]`.
    pub hidden: bool,
}

/// The library crates of a workspace.
#[derive(Default)]
pub struct Tree {
    /// All items outside of tests, `impl` blocks included.
    pub items: Vec<Defined>,
    modules: BTreeMap<String, Vec<Binding>>,
    macros: BTreeMap<String, TokenStream>,
}

/// Where the files of a module's children are looked for.
#[derive(Clone)]
struct Location<'a> {
    sources: &'a [Source],
    module: String,
    folder: String,
    generated: bool,
}

/// Whether one of the attributes is `#[wanted]`.
pub fn has_attribute(attributes: &[Attribute], wanted: &str) -> bool {
    attributes.iter().any(|attribute| tokens::text(&attribute.meta) == wanted)
}

/// Whether one of the attributes is `#[doc(hidden)]`.
pub fn is_hidden(attributes: &[Attribute]) -> bool {
    has_attribute(attributes, "doc(hidden)")
}

/// Whether an item, a field or a method is `pub` without a restriction.
pub fn is_public(visibility: &Visibility) -> bool {
    matches!(visibility, Visibility::Public(_))
}

impl Tree {
    /// Reads every crate that has a `crates/NAME/src/lib.rs`.
    pub fn read(sources: &[Source]) -> Self {
        let mut tree = Self::default();
        for source in sources {
            let Some(name) = source.path.strip_prefix("crates/").and_then(|path| path.strip_suffix("/src/lib.rs")) else {
                continue;
            };
            let at = Location { sources, module: name.replace('-', "_"), folder: format!("crates/{name}/src"), generated: false };
            tree.add_file(&at, std::slice::from_ref(&source.path));
        }
        tree
    }

    fn add_file(&mut self, at: &Location, candidates: &[String]) {
        let source = at.sources.iter().find(|source| candidates.contains(&source.path));
        let source = source.unwrap_or_else(|| panic!("the module {} is in none of {candidates:?}", at.module));
        let file = syn::parse_file(&source.text).unwrap_or_else(|error| panic!("parsing {}: {error}", source.path));
        self.add_items(at, file.items);
    }

    fn add_items(&mut self, at: &Location, items: Vec<Item>) {
        self.modules.entry(at.module.clone()).or_default();
        for item in items {
            let named = match &item {
                Item::Const(item) => Some((&item.ident, &item.vis, &item.attrs)),
                Item::Enum(item) => Some((&item.ident, &item.vis, &item.attrs)),
                Item::Fn(item) => Some((&item.sig.ident, &item.vis, &item.attrs)),
                Item::Static(item) => Some((&item.ident, &item.vis, &item.attrs)),
                Item::Struct(item) => Some((&item.ident, &item.vis, &item.attrs)),
                Item::Trait(item) => Some((&item.ident, &item.vis, &item.attrs)),
                Item::Type(item) => Some((&item.ident, &item.vis, &item.attrs)),
                _ => None,
            };

            let hidden = match (&item, named) {
                (_, Some((name, visibility, attributes))) if !has_attribute(attributes, "cfg(test)") => {
                    self.bind(
                        &at.module,
                        name.to_string(),
                        Access::of(visibility, attributes),
                        Meaning::Defined(Target::Item(self.items.len())),
                    );
                    is_hidden(attributes)
                }
                (Item::Impl(block), _) if !has_attribute(&block.attrs, "cfg(test)") => is_hidden(&block.attrs),
                _ => {
                    self.add_unnamed(at, item);
                    continue;
                }
            };

            self.items.push(Defined { module: at.module.clone(), generated: at.generated, hidden, item });
        }
    }

    /// Adds a module, an import or a macro to the tree.
    fn add_unnamed(&mut self, at: &Location, item: Item) {
        match item {
            Item::Mod(child) if !["cfg(test)", "cfg(doctest)"].iter().any(|only| has_attribute(&child.attrs, only)) => {
                let module = format!("{}::{}", at.module, child.ident);
                let folder = format!("{}/{}", at.folder, child.ident);
                self.bind(
                    &at.module,
                    child.ident.to_string(),
                    Access::of(&child.vis, &child.attrs),
                    Meaning::Defined(Target::Module(module.clone())),
                );

                let files = [format!("{folder}.rs"), format!("{folder}/mod.rs")];
                let inside = Location { module, folder, ..at.clone() };
                match child.content {
                    Some((_, items)) => self.add_items(&inside, items),
                    None => self.add_file(&inside, &files),
                }
            }
            Item::Use(import) if !has_attribute(&import.attrs, "cfg(test)") => {
                self.add_import(&at.module, Access::of(&import.vis, &import.attrs), Vec::new(), &import.tree);
            }
            Item::Macro(call) => {
                let name = tokens::text(&call.mac.path);
                if let Some(defined) = call.ident {
                    self.macros.insert(defined.to_string(), call.mac.tokens);
                } else if name == "include" {
                    let root = at.folder.split_inclusive('/').take(2).collect::<String>();
                    let file = format!("{root}src/{}", call.mac.tokens.to_string().trim_matches('"'));
                    self.add_file(&Location { generated: true, ..at.clone() }, &[file]);
                } else if let Some(definition) = self.macros.get(&name) {
                    let file =
                        tokens::expand(definition.clone(), call.mac.tokens).and_then(|code| syn::parse2::<syn::File>(code).ok());
                    self.add_items(at, file.map(|file| file.items).unwrap_or_default());
                }
            }
            _ => {}
        }
    }

    fn add_import(&mut self, module: &str, access: Access, mut path: Vec<String>, tree: &UseTree) {
        let (last, alias) = match tree {
            UseTree::Path(step) => {
                path.push(step.ident.to_string());
                return self.add_import(module, access, path, &step.tree);
            }
            UseTree::Group(group) => {
                return group.items.iter().for_each(|tree| self.add_import(module, access, path.clone(), tree));
            }
            UseTree::Glob(_) => {
                return assert!(access == Access::Private, "{module} re-exports `{}::*`: name the items", path.join("::"));
            }
            UseTree::Name(name) => (&name.ident, None),
            UseTree::Rename(rename) => (&rename.ident, Some(rename.rename.to_string())),
        };
        path.extend((last != "self").then(|| last.to_string()));
        let name = alias.or_else(|| path.last().cloned()).expect("invariant: `self` follows a path");
        self.bind(module, name, access, Meaning::Imported(path));
    }

    fn bind(&mut self, module: &str, name: String, access: Access, meaning: Meaning) {
        self.modules.entry(module.to_owned()).or_default().push(Binding { name, access, meaning });
    }

    /// The names of the crates.
    pub fn crates(&self) -> impl Iterator<Item = &String> {
        self.modules.keys().filter(|path| !path.contains("::"))
    }

    /// The public names of a module, with what they stand for.
    pub fn exports(&self, module: &str) -> Vec<Export<'_>> {
        let mut exports = Vec::new();
        for binding in self.modules[module].iter().filter(|binding| binding.access != Access::Private) {
            let hidden = binding.access == Access::Hidden;
            exports.extend(self.meaning(module, binding).into_iter().map(|target| Export {
                name: &binding.name,
                target,
                hidden,
            }));
        }
        exports
    }

    /// Returns each import of a workspace item as (importing module, defining module).
    pub fn imports(&self) -> Vec<(String, String)> {
        let mut found = Vec::new();
        for (module, bindings) in &self.modules {
            for binding in bindings {
                let Meaning::Imported(path) = &binding.meaning else { continue };
                let mut targets = self.meaning(module, binding);
                // An enum variant, or an item from a macro that was not expanded, counts as what contains it.
                if path.len() > 1 && matches!(targets[..], [Target::Foreign(_)]) {
                    targets = self.resolve(module, &path[..path.len() - 1]);
                }
                found.extend(targets.into_iter().filter_map(|target| match target {
                    Target::Module(path) => Some((module.clone(), path)),
                    Target::Item(item) => Some((module.clone(), self.items[item].module.clone())),
                    Target::Foreign(_) => None,
                }));
            }
        }
        found
    }

    fn meaning(&self, module: &str, binding: &Binding) -> Vec<Target> {
        match &binding.meaning {
            Meaning::Defined(target) => vec![target.clone()],
            // In `use name::name`, the first segment is a module or a crate, not the name that this import binds.
            Meaning::Imported(path) => match self.resolve_without(module, path, Some(binding)) {
                targets if targets.is_empty() => vec![Target::Foreign(path[path.len() - 1].clone())],
                targets => targets,
            },
        }
    }

    /// Resolves a path in a module. There may be several targets, because a module and a function may share a name.
    pub fn resolve(&self, module: &str, path: &[String]) -> Vec<Target> {
        self.resolve_without(module, path, None)
    }

    fn resolve_without(&self, module: &str, path: &[String], skipped: Option<&Binding>) -> Vec<Target> {
        let step = |from: &str, name: &str| -> Vec<Target> {
            let module = |path: Option<&str>| path.map(|path| Target::Module(path.to_owned())).into_iter().collect();
            match name {
                "self" => module(Some(from)),
                "crate" => module(from.split("::").next()),
                "super" => module(from.rsplit_once("::").map(|(parent, _)| parent)),
                _ => {
                    let named = self.modules[from].iter().filter(|binding| binding.name == name);
                    let others = named.filter(|binding| !skipped.is_some_and(|skipped| std::ptr::eq(*binding, skipped)));
                    others.flat_map(|binding| self.meaning(from, binding)).collect()
                }
            }
        };
        let mut targets = step(module, &path[0]);
        if targets.is_empty() && self.modules.contains_key(&path[0]) {
            targets.push(Target::Module(path[0].clone()));
        }
        for name in &path[1..] {
            let modules = targets.iter().filter_map(|target| if let Target::Module(path) = target { Some(path) } else { None });
            targets = modules.flat_map(|from| step(from, name)).collect();
        }
        targets
    }

    /// Returns the workspace items that the tokens refer to, resolved in `module`.
    pub fn named_by(&self, module: &str, tokens: &dyn ToTokens) -> Vec<usize> {
        let targets = tokens::paths(tokens).into_iter().flat_map(|path| self.resolve(module, &path));
        targets.filter_map(|target| if let Target::Item(item) = target { Some(item) } else { None }).collect()
    }
}
