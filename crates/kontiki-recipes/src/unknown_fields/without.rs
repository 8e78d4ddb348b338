//! Removes named fields from a JSON text.

use super::text::{self, DEPTH_MAX};

/// Returns the text without the fields at these paths, such as `address.street`. A path passes
/// through lists, and `*` matches any name.
pub(super) fn without(json: &[u8], paths: &[&str]) -> Vec<u8> {
    let mut output = Vec::with_capacity(json.len());
    copy(json, paths, 0, &mut output);
    output
}

fn copy(json: &[u8], paths: &[&str], depth: usize, output: &mut Vec<u8>) {
    match text::kind(json) {
        _ if paths.is_empty() || depth == DEPTH_MAX => output.extend(json),
        b'{' => {
            output.push(b'{');
            for field in text::fields(json) {
                let name: String = serde_json::from_slice(field.quoted).unwrap_or_default();
                let rests = paths
                    .iter()
                    .filter_map(|path| path.strip_prefix(&name).or_else(|| path.strip_prefix('*')));
                if rests.clone().any(str::is_empty) {
                    continue;
                }
                let below: Vec<_> = rests.filter_map(|rest| rest.strip_prefix('.')).collect();
                text::begin_field(output, field.quoted);
                copy(field.value, &below, depth + 1, output);
            }
            output.push(b'}');
        }
        b'[' => {
            output.push(b'[');
            for element in text::parts(json) {
                text::separate(output);
                copy(element, paths, depth + 1, output);
            }
            output.push(b']');
        }
        _ => output.extend(json),
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use serde_json::Value;

    use super::*;

    fn values() -> impl Strategy<Value = Value> {
        any::<u8>().prop_map(Value::from).prop_recursive(3, 24, 3, |inner| {
            prop_oneof![
                prop::collection::vec(inner.clone(), 0..3).prop_map(Value::from),
                prop::collection::vec(("a|b|ab", inner), 0..3).prop_map(Value::from_iter),
            ]
        })
    }

    fn remove(value: &mut Value, path: &[String]) {
        let matches = |name: &String| path[0] == "*" || path[0] == *name;
        match value {
            Value::Array(elements) => elements.iter_mut().for_each(|each| remove(each, path)),
            Value::Object(fields) if path.len() == 1 => fields.retain(|name, _| !matches(name)),
            Value::Object(fields) => {
                for (_, inner) in fields.iter_mut().filter(|(name, _)| matches(name)) {
                    remove(inner, &path[1..]);
                }
            }
            _ => {}
        }
    }

    proptest! {
        #[test]
        fn exactly_the_named_fields_go(
            mut value in values(),
            paths in prop::collection::vec(prop::collection::vec(r"a|b|ab|\*", 1..3), 0..3),
        ) {
            let joined: Vec<_> = paths.iter().map(|path| path.join(".")).collect();
            let joined: Vec<_> = joined.iter().map(String::as_str).collect();
            let left = without(&serde_json::to_vec_pretty(&value).unwrap(), &joined);
            paths.iter().for_each(|path| remove(&mut value, path));
            prop_assert_eq!(serde_json::from_slice::<Value>(&left).unwrap(), value);
        }
    }
}
