//! Random overrides for a program.

use rlhf_lang::compile::Compiled;
use rlhf_lang::syntax::ast::{File, ItemKind, Param, TypeKind};

use super::choose;
use crate::mutate::Random;

/// The overrides that change the most, and those whose values do not follow from a declared type.
const COMMON: &[(&str, &[&str])] = &[
    ("system", &["Be brief."]),
    ("thinking", &["true", "false"]),
    ("form", &["plain"]),
    ("template", &["mine.jinja"]),
    ("temperature", &["0.7"]),
    ("lora", &["8"]),
    ("bits", &["4"]),
    ("beta", &["0", "0.05"]),
    ("passes", &["2"]),
    ("prompts", &["mine.csv"]),
    ("held", &["0.1", "none", "held.csv"]),
    ("score", &["mine.py:right", "runs/judge", "task,mine.py:short"]),
    ("policy.lora.rank", &["4"]),
    ("policy.optim.weight_decay", &["0.1"]),
];

/// Draws an override, which the program may refuse.
pub fn draw(compiled: &Compiled, random: &mut Random) -> Option<(String, String)> {
    let (name, value) = match random.below(8) {
        0 => ("task", choose(rlhf_stdlib::tasks(), random)?.trim_start_matches("task.")),
        1 | 2 => with_value(choose(params(&compiled.file), random)?, random)?,
        3 | 4 => with_value(choose(compiled.libraries.iter().flat_map(params), random)?, random)?,
        _ => {
            let (name, values) = choose(COMMON, random)?;
            (*name, *choose(*values, random)?)
        }
    };
    Some((name.into(), value.into()))
}

pub fn params(file: &File) -> impl Iterator<Item = &Param> {
    file.items.iter().filter_map(|item| if let ItemKind::Param(param) = &item.kind { Some(param) } else { None })
}

fn with_value<'p>(param: &'p Param, random: &mut Random) -> Option<(&'p str, &'p str)> {
    let values = match &param.ty.kind {
        TypeKind::Enum(cases) => Vec::from_iter(cases.iter().map(|(case, _)| case.as_str())),
        TypeKind::Name(ty) if ty == "int" => vec!["0", "1", "2", "4", "64"],
        TypeKind::Name(ty) if ty == "float" => vec!["0", "0.00001", "0.3", "0.9", "2"],
        TypeKind::Name(ty) if ty == "bool" => vec!["true", "false"],
        _ => vec!["other"],
    };
    Some((&param.name.text, choose(values, random)?))
}
