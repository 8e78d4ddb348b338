//! Works on Rust tokens: prints them in one canonical way, finds the paths in them, and expands simple macros.

use proc_macro2::{Delimiter, Group, Spacing, TokenStream, TokenTree};
use quote::ToTokens;

/// Splits tokens into identifiers, literals, punctuation and single brackets. `::`, `->` and lifetimes stay in one piece.
fn words(tokens: TokenStream, found: &mut Vec<String>) {
    let mut joint = false;
    for token in tokens {
        let text = match &token {
            TokenTree::Group(group) => {
                let (open, close) = match group.delimiter() {
                    Delimiter::Parenthesis => ("(", ")"),
                    Delimiter::Brace => ("{", "}"),
                    _ => ("[", "]"),
                };
                found.push(open.to_owned());
                words(group.stream(), found);
                close.to_owned()
            }
            other => other.to_string(),
        };
        match found.last_mut() {
            Some(last) if joint && matches!((last.as_str(), text.as_str()), (":", ":") | ("-", ">") | ("'", _)) => *last += &text,
            _ => found.push(text),
        }
        joint = matches!(token, TokenTree::Punct(punct) if punct.spacing() == Spacing::Joint);
    }
}

fn words_of(tokens: &dyn ToTokens) -> Vec<String> {
    let mut found = Vec::new();
    words(tokens.to_token_stream(), &mut found);
    found
}

fn is_name(word: &str) -> bool {
    word.starts_with(|first: char| first.is_alphanumeric() || "_'\"".contains(first))
}

/// Returns the text of a type or a bound without module paths and trailing commas, so that imports and formatting do not affect
/// it.
pub fn text(tokens: &dyn ToTokens) -> String {
    let words = words_of(tokens);
    let mut text = String::new();
    let mut previous = "";
    for (at, word) in words.iter().map(String::as_str).enumerate() {
        let next = words.get(at + 1).map_or("", String::as_str);
        let is_module = next == "::" && word.starts_with(char::is_lowercase) && !["impl", "dyn", "mut"].contains(&word);
        let follows_type = at > 0 && (words[at - 1].starts_with(char::is_uppercase) || words[at - 1] == ">");
        if is_module || (word == "::" && !follows_type) || (word == "," && ["", ")", ">", "}"].contains(&next)) {
            continue;
        }
        let spaced = ["->", "+", "=", "where"];
        if (is_name(previous) && is_name(word))
            || [",", ":", ";"].contains(&previous)
            || spaced.contains(&previous)
            || spaced.contains(&word)
        {
            text.push(' ');
        }
        text += word;
        previous = word;
    }
    text
}

/// All paths that occur in the tokens, each as its segments.
pub fn paths(tokens: &dyn ToTokens) -> Vec<Vec<String>> {
    let words = words_of(tokens);
    let mut paths: Vec<Vec<String>> = Vec::new();
    for (at, word) in words.iter().enumerate().filter(|(_, word)| is_name(word)) {
        match paths.last_mut() {
            Some(path) if at > 1 && words[at - 1] == "::" && is_name(&words[at - 2]) => path.push(word.clone()),
            _ => paths.push(vec![word.clone()]),
        }
    }
    paths
}

/// Expands a macro that has one rule, and whose arguments are single tokens. Repetitions, which carry the documentation, are left
/// out.
pub fn expand(definition: TokenStream, call: TokenStream) -> Option<TokenStream> {
    let mut groups =
        definition.into_iter().filter_map(|token| if let TokenTree::Group(group) = token { Some(group) } else { None });
    let matcher = groups.next()?;
    let body = groups.next()?;
    let matcher: Vec<_> = matcher.stream().into_iter().collect();
    let parameters = matcher.windows(2).filter_map(|pair| match pair {
        [TokenTree::Punct(dollar), TokenTree::Ident(name)] if dollar.as_char() == '$' => Some(name.to_string()),
        _ => None,
    });
    let arguments = call.into_iter().filter(|token| matches!(token, TokenTree::Ident(_) | TokenTree::Literal(_)));
    substitute(body.stream(), &parameters.zip(arguments).collect::<Vec<_>>())
}

fn substitute(body: TokenStream, arguments: &[(String, TokenTree)]) -> Option<TokenStream> {
    let mut tokens = body.into_iter();
    let mut expanded = TokenStream::new();
    while let Some(token) = tokens.next() {
        expanded.extend(match token {
            TokenTree::Punct(dollar) if dollar.as_char() == '$' => match tokens.next()? {
                TokenTree::Ident(name) => Some(arguments.iter().find(|(parameter, _)| name == parameter)?.1.clone()),
                _repetition => tokens.next().and(None),
            },
            TokenTree::Group(group) => Some(Group::new(group.delimiter(), substitute(group.stream(), arguments)?).into()),
            other => Some(other),
        });
    }
    Some(expanded)
}
