//! [`Params`]: values of a program's params, from TOML files and from the command line.

use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use indexmap::IndexMap;
use rlhf_base::{disk, files};
use rlhf_lang::diag::Label;
use rlhf_lang::source::{FileId, Source, Span};
use toml::Spanned;
use toml::de::{DeTable, DeValue};

use crate::{Error, Program, Result, program};

/// Maximum size of a params file, in bytes.
const MAX_BYTES: usize = 1 << 20;

/// Maximum number of keys in a params file. Each unknown one is a diagnostic.
const MAX_KEYS: usize = 1000;

const FORMAT: &str = "a params file is TOML with a line per param, such as `lr = 1e-5` or `base = \"./model\"`";

/// Params by name, in the order of their first mention, each with one value or with the values of a sweep.
#[derive(Clone, Debug, Default)]
pub struct Params {
    pub(crate) values: IndexMap<String, Vec<Value>>,
}

/// One value of a param.
#[derive(Clone, Debug)]
pub(crate) struct Value {
    /// The value as on a command line.
    pub text: String,
    origin: Option<Origin>,
}

/// Position of a value in a params file.
#[derive(Clone, Debug)]
pub(crate) struct Origin {
    pub file: Arc<Source>,
    /// The absolute path of the file's folder.
    pub folder: PathBuf,
    pub key: Range<usize>,
    pub value: Range<usize>,
}

impl Params {
    /// Reads TOML files. A later file overrides an earlier one, and an array gives a param several values.
    pub fn read(paths: &[impl AsRef<Path>]) -> Result<Params> {
        let mut params = Params::default();
        for path in paths {
            params.parse(&Arc::new(source(path.as_ref())?))?;
        }
        Ok(params)
    }

    /// Replaces the values of a param.
    pub fn set(&mut self, name: &str, values: impl IntoIterator<Item = String>) {
        let values = values.into_iter().map(|text| Value { text, origin: None });
        self.values.insert(name.into(), values.collect());
    }

    /// Replaces the values of a param with those of a list such as `1e-6,4e-6`, in which `\,` is a comma within a value.
    pub fn set_list(&mut self, name: &str, list: &str) -> Result<()> {
        // A JSON list, as `stop=` takes one, is a single value.
        if serde_json::from_str::<Vec<String>>(list).is_ok() {
            self.set(name, [list.into()]);
            return Ok(());
        }

        let mut values: Vec<String> = vec![];
        for part in list.split(',') {
            match values.last_mut() {
                Some(last) if last.ends_with('\\') => {
                    last.pop();
                    *last += &format!(",{part}");
                }
                // This is probably prose, as in `system=Be brief, please`, which a sweep must not split into two
                // values.
                Some(_) if part.starts_with(char::is_whitespace) => {
                    return Err(Error::usage(
                        format!("`{name}={list}` has a comma before a space, so it could be one value or several"),
                        "separate values by a comma alone; write a comma within a value as `\\,`, or put the value in a `--params` file",
                    ));
                }
                _ => values.push(part.into()),
            }
        }
        self.set(name, values);
        Ok(())
    }

    /// Sets the params of a program; refuses one with several values.
    pub fn apply(&self, mut program: Program) -> Result<Program> {
        for (name, value) in self.single_values()? {
            value.assign(name, &mut program);
        }
        Ok(program)
    }

    /// Returns the params as they are written; refuses one with several values.
    pub fn overrides(&self) -> Result<program::Overrides> {
        let values = self.single_values()?.into_iter();
        Ok(values.map(|(n, v)| (n.into(), v.text.clone())).collect())
    }

    fn single_values(&self) -> Result<Vec<(&str, &Value)>> {
        let mut pairs = vec![];
        for (name, values) in &self.values {
            let [value] = &values[..] else {
                let message = format!("`{name}` has {} values, and a run takes one", values.len());
                let help = match name.as_str() {
                    "score" | "weights" => {
                        "for a sum of rewards, write one string with commas; an array is for `rlhf sweep`".into()
                    }
                    "stop" => {
                        r#"for a list, write one string, as in `stop = '["a", "b"]'`; an array is for `rlhf sweep`"#
                            .into()
                    }
                    _ => format!("`rlhf sweep` runs them all; `{name}=VALUE` chooses one"),
                };
                let origin = values.iter().find_map(|value| value.origin.as_ref());
                return Err(match origin {
                    Some(origin) => error_at(&origin.file, origin.key.clone(), message, &help),
                    None => Error::usage(message, help),
                });
            };
            pairs.push((name.as_str(), value));
        }
        Ok(pairs)
    }

    fn parse(&mut self, file: &Arc<Source>) -> Result<()> {
        let table = DeTable::parse(&file.text).map_err(|e| {
            let message = format!("`{}` is not valid TOML: {}", file.name, e.message());
            error_at(file, e.span().unwrap_or_default(), message, FORMAT)
        })?;

        let mut entries = Vec::from_iter(table.get_ref().iter());
        entries.sort_by_key(|(key, _)| key.span().start);
        if let Some((key, _)) = entries.get(MAX_KEYS) {
            let message = format!("`{}` has more than {MAX_KEYS} keys", file.name);
            return Err(error_at(file, key.span(), message, FORMAT));
        }

        let folder = std::path::absolute(disk::parent(Path::new(&file.name))).unwrap_or_default();
        for (key, given) in entries {
            let name: &str = key.get_ref();
            let items: Vec<&Spanned<DeValue>> = match given.get_ref() {
                DeValue::Array(items) => items.iter().collect(),
                _ => vec![given],
            };
            if items.is_empty() {
                let message = format!("`{name}` has no value");
                let help = "give it one, or remove the line to keep the default";
                return Err(error_at(file, given.span(), message, help));
            }

            let value = |item: &Spanned<DeValue>| -> Result<Value> {
                let text = scalar(item, file).ok_or_else(|| {
                    let kind = item.get_ref().type_str();
                    let message = format!("`{name}` holds a TOML {kind}, which no param can be");
                    let help = "a param is a number, a boolean or a string, at the top level of the file; quote a name with dots";
                    error_at(file, key.span(), message, help)
                })?;
                let origin =
                    Some(Origin { file: file.clone(), folder: folder.clone(), key: key.span(), value: item.span() });
                Ok(Value { text, origin })
            };
            let values = items.into_iter().map(value).collect::<Result<_>>()?;
            self.values.insert(name.into(), values);
        }
        Ok(())
    }
}

impl Value {
    /// Gives the param `name` of a program this value.
    pub fn assign(&self, name: &str, program: &mut Program) {
        program.set_param(name, self.text.clone());
        program.origins.extend(self.origin.clone().map(|origin| (name.into(), origin)));
    }
}

/// Formats a TOML value as on a command line; `None` for an array or a table.
fn scalar(value: &Spanned<DeValue>, file: &Source) -> Option<String> {
    let written = || file.text.get(value.span()).map(str::to_string);
    match value.get_ref() {
        DeValue::String(text) => Some(text.to_string()),
        DeValue::Integer(n) => match i64::from_str_radix(n.as_str(), n.radix()) {
            Ok(n) => Some(n.to_string()),
            Err(_) => written(),
        },
        DeValue::Float(x) => Some(x.as_str().into()),
        DeValue::Boolean(_) | DeValue::Datetime(_) => written(),
        DeValue::Array(_) | DeValue::Table(_) => None,
    }
}

fn source(path: &Path) -> Result<Source> {
    let name = path.display().to_string();
    let unreadable = |reason: &str| {
        let near = files::nearest(path).filter(|_| !path.exists());
        let help = near.map(|near| format!("a similar name exists: `{}`", near.display()));
        let message = format!("the params file `{name}` cannot be read: {reason}");
        Error::usage(message, help.as_deref().unwrap_or(FORMAT))
    };

    let bytes = program::read(path).map_err(|e| unreadable(&e.to_string()))?;
    if bytes.len() > MAX_BYTES {
        return Err(unreadable("it is larger than 1 MB"));
    }
    let text = String::from_utf8(bytes).map_err(|_| unreadable("it is not UTF-8 text"))?;
    let text = text.strip_prefix('\u{feff}').unwrap_or(&text);
    Ok(Source::new(&name, text))
}

/// Makes a usage error that points into a params file.
fn error_at(file: &Source, at: Range<usize>, message: String, help: &str) -> Error {
    let mut error = Error::usage(message, help);
    let id: FileId = error.sources.add(file.clone());
    error.diagnostics[0].labels.push(Label { span: Span::new(id, at.start, at.end), text: String::new() });
    error
}
