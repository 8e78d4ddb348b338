//! Lists the public API as facts that a program can depend on, such as an item's signature, with one fact per line.
//!
//! An item is *exposed* if a program can get at it through one of the public crates: by its name, or as the type of an
//! argument, a result or a field. For exposed items the facts are signatures, implemented traits, the complete fields or
//! variants of an exhaustive type, and the methods that a trait requires. For all other items they are only the names,
//! which are no longer recorded, but still checked against what earlier releases recorded.
//!
//! What is `#[doc(hidden)]`, or can be reached only through something hidden, is likewise checked but no longer recorded.

use std::collections::{BTreeMap, BTreeSet};

use quote::{ToTokens, quote};
use syn::{Attribute, Fields, FnArg, Generics, ImplItem, Item, Signature, TraitItem};

use super::tokens::text;
use super::tree::{Export, Target, Tree, has_attribute, is_hidden, is_public};

/// The crates that applications use directly. They include `kontiki_types`, because the types in the client's signatures are
/// defined there, and remote callers import them.
const PUBLIC_CRATES: [&str; 7] =
    ["kontiki", "kontiki_backup", "kontiki_client", "kontiki_console", "kontiki_recipes", "kontiki_testing", "kontiki_types"];

/// The enums used in the Raft log and in network messages. They may gain variants as long as only `kontiki_types` exports them.
const LOG_AND_WIRE: &[&str] = &[
    "Bound",
    "CheckCall",
    "CheckCommand",
    "CheckReply",
    "Command",
    "Condition",
    "Effect",
    "EndStep",
    "Life",
    "Listing",
    "Op",
    "Outcome",
    "Read",
    "ReadData",
    "Reply",
    "Reshape",
    "ReshapeStep",
    "Step",
    "StepReply",
    "TxnStep",
];

/// The public API of a workspace, as a set of one-line facts such as signatures.
#[derive(Default)]
pub struct Listing {
    /// Every fact, repeated for each public path of its item.
    pub all: BTreeSet<String>,
    /// The facts to record, about documented and generated items: that each public path exists, and all other facts only under the
    /// shortest path of their item.
    pub to_record: BTreeSet<String>,
    /// For each exhaustive type that programs can reach, the lines of the listing that declare it.
    pub exhaustive: Vec<Vec<String>>,
}

/// The API facts about one item. Each string is appended to the item's path to form a line of the listing.
#[derive(Default)]
struct Facts {
    kind: &'static str,
    members: Vec<String>,
    signatures: Vec<String>,
    /// The complete fields, variants or required methods, on which a struct literal, an exhaustive match or a trait
    /// implementation depends.
    shape: Vec<String>,
    exhaustive: bool,
    mentions: Vec<usize>,
}

/// Whether a listing includes what is `#[doc(hidden)]`.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Hidden {
    Included,
    Omitted,
}

impl Hidden {
    /// Whether the listing includes something that is hidden or not, as `is_hidden` says.
    fn admits(self, is_hidden: bool) -> bool {
        self == Self::Included || !is_hidden
    }
}

/// Collects the API facts about an item, such as its signatures, from its definition or from an `impl` block.
struct Collector<'a> {
    tree: &'a Tree,
    module: &'a str,
    hidden: Hidden,
    facts: &'a mut Facts,
}

impl Collector<'_> {
    /// Notes a signature of the item itself (`member` is empty) or of a member, such as `::get` or `.key`.
    fn note(&mut self, member: &str, word: &str, signature: &dyn ToTokens) {
        self.facts.members.extend((!member.is_empty()).then(|| member.to_owned()));
        self.facts.signatures.push(format!("{member} {word}{}", text(signature)).trim_end().to_owned());
        self.facts.mentions.extend(self.tree.named_by(self.module, signature));
    }

    fn function(&mut self, member: &str, signature: &Signature) {
        // Parameter names, and `mut` on a by-value parameter, are not part of the API.
        let inputs = signature.inputs.iter().map(|input| match input {
            FnArg::Receiver(receiver) if receiver.reference.is_none() && receiver.colon_token.is_none() => quote!(self),
            FnArg::Receiver(receiver) => receiver.to_token_stream(),
            FnArg::Typed(parameter) => parameter.ty.to_token_stream(),
        });
        let generics = &signature.generics;
        let bounds = &signature.generics.where_clause;
        let output = &signature.output;
        let word = if signature.asyncness.is_some() { "async fn" } else { "fn" };
        self.note(member, word, &quote!(#generics (#(#inputs),*) #output #bounds));
        if signature.constness.is_some() {
            self.note(member, "const", &quote!());
        }
    }

    fn data_type(&mut self, attributes: &[Attribute], generics: &Generics) {
        if !generics.params.is_empty() {
            self.note("", "generics ", generics);
        }
        for derive in attributes.iter().filter(|attribute| attribute.path().is_ident("derive")) {
            let traits = text(&derive.meta.require_list().expect("invariant: a derive has a list").tokens);
            self.facts.signatures.extend(traits.split(", ").map(|name| format!(" impl {name}")));
        }
    }

    /// Records the public fields of a struct or a variant. Returns whether a program can list all its fields exhaustively.
    fn fields(&mut self, owner: &str, attributes: &[Attribute], fields: &Fields) -> bool {
        let mut names = Vec::new();
        for (at, field) in fields.iter().enumerate().filter(|(_, field)| !owner.is_empty() || is_public(&field.vis)) {
            let name = field.ident.as_ref().map_or_else(|| at.to_string(), ToString::to_string);
            if self.hidden.admits(is_hidden(&field.attrs)) {
                self.note(&format!("{owner}.{name}"), "is ", &field.ty);
                self.protobuf_tag(&format!("{owner}.{name}"), &field.attrs);
            }
            names.push(name);
        }
        let complete = names.len() == fields.len() && !has_attribute(attributes, "non_exhaustive");
        names.sort();
        self.facts.shape.extend(complete.then(|| format!("{owner} fields {{{}}}", names.join(", "))));
        complete
    }

    fn protobuf_tag(&mut self, member: &str, attributes: &[Attribute]) {
        for attribute in attributes.iter().filter(|attribute| attribute.path().is_ident("prost")) {
            let tag = text(&attribute.meta).split_once("tag = \"").map(|(_, rest)| rest.trim_end_matches([')', '"']).to_owned());
            self.facts.signatures.extend(tag.map(|tag| format!("{member} tag {tag}")));
        }
    }

    fn definition(&mut self, item: &Item) {
        self.facts.kind = match item {
            Item::Struct(item) => {
                self.data_type(&item.attrs, &item.generics);
                self.facts.exhaustive = self.fields("", &item.attrs, &item.fields) && !item.fields.is_empty();
                "struct"
            }
            Item::Enum(item) => {
                self.data_type(&item.attrs, &item.generics);
                let hidden = self.hidden;
                for variant in item.variants.iter().filter(|variant| hidden.admits(is_hidden(&variant.attrs))) {
                    let member = format!("::{}", variant.ident);
                    self.facts.members.push(member.clone());
                    self.fields(&member, &variant.attrs, &variant.fields);
                    self.protobuf_tag(&member, &variant.attrs);
                }

                self.facts.exhaustive = !has_attribute(&item.attrs, "non_exhaustive");
                let names: BTreeSet<_> = item.variants.iter().map(|variant| variant.ident.to_string()).collect();
                self.facts
                    .shape
                    .extend(self.facts.exhaustive.then(|| format!(" variants {{{}}}", Vec::from_iter(names).join(", "))));
                "enum"
            }
            Item::Trait(item) => {
                self.note("", "extends ", &item.supertraits);
                let required: BTreeSet<_> = item.items.iter().filter_map(|member| self.trait_member(member)).collect();
                self.facts.shape.push(format!(" requires {{{}}}", Vec::from_iter(required).join(", ")));
                "trait"
            }
            Item::Fn(item) => {
                self.function("", &item.sig);
                "function"
            }
            Item::Const(syn::ItemConst { ty, .. }) | Item::Static(syn::ItemStatic { ty, .. }) => {
                self.note("", "is ", ty);
                "constant"
            }
            Item::Type(item) => {
                self.note("", "is ", &item.ty);
                "alias"
            }
            _ => unreachable!("the tree holds no other named items"),
        };
    }

    /// Returns the member's name if every implementation must define it.
    fn trait_member(&mut self, member: &TraitItem) -> Option<String> {
        let (name, required) = match member {
            TraitItem::Fn(method) => {
                if self.hidden.admits(is_hidden(&method.attrs)) {
                    self.function(&format!("::{}", method.sig.ident), &method.sig);
                }
                (&method.sig.ident, method.default.is_none())
            }
            TraitItem::Const(constant) => {
                self.note(&format!("::{}", constant.ident), "is ", &constant.ty);
                (&constant.ident, constant.default.is_none())
            }
            TraitItem::Type(associated) => {
                self.note(&format!("::{}", associated.ident), "extends ", &associated.bounds);
                (&associated.ident, true)
            }
            _ => return None,
        };
        required.then(|| name.to_string())
    }

    fn inherent_members(&mut self, members: &[ImplItem]) {
        for member in members {
            match member {
                ImplItem::Fn(syn::ImplItemFn { attrs, .. }) | ImplItem::Const(syn::ImplItemConst { attrs, .. })
                    if !self.hidden.admits(is_hidden(attrs)) => {}
                ImplItem::Fn(method) if is_public(&method.vis) && !has_attribute(&method.attrs, "cfg(test)") => {
                    self.function(&format!("::{}", method.sig.ident), &method.sig);
                }
                ImplItem::Const(constant) if is_public(&constant.vis) => {
                    self.note(&format!("::{}", constant.ident), "is ", &constant.ty);
                }
                _ => {}
            }
        }
    }
}

/// The public paths of everything, shortest first.
fn public_paths(tree: &Tree, hidden: Hidden) -> BTreeMap<Target, Vec<String>> {
    let mut paths: BTreeMap<_, Vec<String>> = BTreeMap::new();
    let mut modules: Vec<_> = tree.crates().map(|name| (name.clone(), name.clone())).collect();
    while let Some((path, module)) = modules.pop() {
        for Export { name, target, hidden: name_is_hidden } in tree.exports(&module) {
            let item_is_hidden = matches!(target, Target::Item(item) if tree.items[item].hidden);
            if !hidden.admits(name_is_hidden || item_is_hidden) {
                continue;
            }

            let path = format!("{path}::{name}");
            if let Target::Module(module) = &target {
                modules.push((path.clone(), module.clone()));
            }
            paths.entry(target).or_default().push(path);
        }
    }
    paths.values_mut().for_each(|paths| paths.sort_by_key(|path| (path.len(), path.clone())));
    paths
}

fn collect_facts(tree: &Tree, paths: &BTreeMap<Target, Vec<String>>, hidden: Hidden) -> Vec<Facts> {
    let mut all: Vec<Facts> = tree.items.iter().map(|_| Facts::default()).collect();
    let is_private = |item: &usize| !paths.contains_key(&Target::Item(*item));
    for (at, defined) in tree.items.iter().enumerate().filter(|(_, defined)| hidden.admits(defined.hidden)) {
        let module = &defined.module;
        let Item::Impl(block) = &defined.item else {
            Collector { tree, module, hidden, facts: &mut all[at] }.definition(&defined.item);
            continue;
        };

        let of_type = &block.self_ty;
        let implemented = block.trait_.as_ref().map(|(_, path, _)| path);
        let named = tree.named_by(module, &quote!(#of_type #implemented));
        let Some(&owner) = named.first() else { continue };
        let mut collector = Collector { tree, module, hidden, facts: &mut all[owner] };
        match implemented {
            None => collector.inherent_members(&block.items),
            Some(_) if named.iter().any(is_private) => {}
            Some(implemented) => {
                // If a trait is implemented for the type itself, without references or type arguments, record that in the same
                // form as a `derive`. A trait implementation exposes no further types, because a caller must already have the
                // types in it.
                let plain = tree.named_by(module, of_type) == [owner] && text(of_type).chars().all(char::is_alphanumeric);
                let of_type = if plain { String::new() } else { format!(" for {}", text(of_type)) };
                collector.facts.signatures.push(format!(" impl {}{of_type}", text(implemented)));
            }
        }
    }
    all
}

fn crate_of(path: &str) -> &str {
    path.split("::").next().unwrap_or_default()
}

impl Listing {
    /// Lists the public items of a tree.
    pub fn of(tree: &Tree) -> Self {
        let everything = Self::with(tree, Hidden::Included);
        let documented = Self::with(tree, Hidden::Omitted);

        // A type may have been recorded under a path that is hidden, and is then not new.
        let declarations = |path: &String| everything.exhaustive.iter().find(|paths| paths.contains(path)).cloned();
        let exhaustive = documented.exhaustive.iter().filter_map(|paths| declarations(&paths[0])).collect();
        Self { to_record: documented.to_record, exhaustive, all: everything.all }
    }

    fn with(tree: &Tree, hidden: Hidden) -> Self {
        let paths = public_paths(tree, hidden);
        let facts = collect_facts(tree, &paths, hidden);

        let in_public_crate = |paths: &[String]| paths.iter().any(|path| PUBLIC_CRATES.contains(&crate_of(path)));
        let named = |item: &usize| paths.get(&Target::Item(*item)).is_some_and(|paths| in_public_crate(paths));
        let mut exposed = BTreeSet::new();
        let mut reached = (0..facts.len()).filter(named).collect::<Vec<_>>();
        while let Some(item) = reached.pop() {
            if exposed.insert(item) {
                reached.extend(&facts[item].mentions);
            }
        }

        let mut listing = Self::default();
        for (target, paths) in &paths {
            let (kind, details) = match target {
                Target::Module(_) => ("module", Vec::new()),
                Target::Foreign(_) => ("re-export", Vec::new()),
                Target::Item(item) => {
                    let facts = &facts[*item];
                    let generated = tree.items[*item].generated;
                    let only_in_types = paths.iter().all(|path| crate_of(path) == "kontiki_types");
                    let of_the_log = only_in_types && LOG_AND_WIRE.iter().any(|name| paths[0].ends_with(&format!("::{name}")));
                    let mut details: Vec<_> = facts.members.iter().map(|member| format!("{member} exists")).collect();
                    if exposed.contains(item) || generated {
                        // A signature implies that its member exists. Keep the weaker `exists` line anyway, because older
                        // listings may have recorded it.
                        listing.all.extend(paths.iter().flat_map(|path| details.iter().map(move |fact| format!("{path}{fact}"))));
                        let is_bare = |fact: &String| {
                            let member = fact.trim_end_matches("exists");
                            !facts.signatures.iter().any(|signature| signature.starts_with(member))
                        };
                        details.retain(is_bare);
                        details.extend(facts.signatures.iter().filter(|fact| !(generated && fact.starts_with(" impl"))).cloned());
                    }
                    if exposed.contains(item) && !generated {
                        details.extend(facts.shape.iter().filter(|fact| !(of_the_log && fact.starts_with(" variants"))).cloned());
                        if facts.exhaustive && !of_the_log {
                            listing.exhaustive.push(paths.iter().map(|path| format!("{path} {}", facts.kind)).collect());
                        }
                    }
                    (facts.kind, details)
                }
            };

            listing.all.extend(paths.iter().map(|path| format!("{path} {kind}")));
            listing.all.extend(paths.iter().flat_map(|path| details.iter().map(move |fact| format!("{path}{fact}"))));

            let is_promised = match target {
                Target::Item(item) => exposed.contains(item) || tree.items[*item].generated,
                Target::Module(_) | Target::Foreign(_) => in_public_crate(paths),
            };
            if is_promised {
                // An item that a public crate exports needs no second name in an internal crate.
                let is_needed = |path: &&String| **path == paths[0] || PUBLIC_CRATES.contains(&crate_of(path));
                listing.to_record.extend(paths.iter().filter(is_needed).map(|path| format!("{path} {kind}")));
                listing.to_record.extend(details.iter().map(|fact| format!("{}{fact}", paths[0])));
            }
        }
        listing
    }
}
