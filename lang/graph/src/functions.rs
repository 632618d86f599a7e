//! The table of built-in functions: each entry gives an operation and the name by which programs call it.
//!
//! The checker, its suggestions and the graph printer all read the names here. Stored jobs contain the variant names,
//! so a variant is never renamed.

use serde::{Deserialize, Serialize};

use super::ForwardOutput;

/// Declares enums whose variants may have a name. An unnamed variant is an operator, or is created by the checker.
macro_rules! functions {
    ($($(#[$doc:meta])* pub enum $family:ident {
        $($(#[$about:meta])* $variant:ident $(= $name:literal)?,)*
    })*) => {$(
        $(#[$doc])*
        #[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
        pub enum $family {
            $($(#[$about])* $variant,)*
        }

        impl $family {
            const NAMED: &[(&str, $family)] = &[$($(($name, $family::$variant),)?)*];
        }
    )*};
}

functions! {
    /// Element-wise operations on one operand.
    pub enum Unary {
        Neg,
        Not,
        Exp = "exp",
        Log = "log",
        /// `log(1 + x)`, accurate near 0.
        Log1p = "log1p",
        /// `exp(x) - 1`, accurate near 0.
        Expm1 = "expm1",
        Abs = "abs",
        Sqrt = "sqrt",
        Sigmoid = "sigmoid",
        LogSigmoid = "log_sigmoid",
        Softplus = "softplus",
        Relu = "relu",
        Tanh = "tanh",
        Sign = "sign",
        Floor = "floor",
        Ceil = "ceil",
        Round = "round",
        /// False where the operand is none because a response has no score. As the last operand of a reduction, it leaves
        /// those elements out.
        IsScored,
    }

    /// Reductions.
    pub enum Reduce {
        Mean = "mean",
        Sum = "sum",
        Std = "std",
        Var = "var",
        Min = "min",
        Max = "max",
        Any = "any",
        All = "all",
        Count = "count",
        /// The index, from 0, of the first largest element along one fixed axis.
        Argmax = "argmax",
        /// The quantile at the fraction given by the second operand, with linear interpolation.
        Quantile = "quantile",
    }

    /// Operations on text and on conversations. A none operand gives none, or false.
    pub enum TextOp {
        /// `contains(x, part)`
        Contains = "contains",
        /// `starts_with(x, prefix)`
        StartsWith = "starts_with",
        /// `ends_with(x, suffix)`
        EndsWith = "ends_with",
        /// `matches(x, regex)`: the regular expression, a constant, occurs in `x`.
        Matches = "matches",
        /// `extract(x, regex)`: the first group (or the whole match) of the first match, or none.
        Extract = "extract",
        /// `number(x)`: the whole trimmed text as a number (thousands separators allowed), or none.
        Number = "number",
        /// `last_number(x)`: the last number that occurs in the text, or none.
        LastNumber = "last_number",
        /// Removes surrounding white space.
        Trim = "trim",
        /// Lower case.
        Lower = "lower",
        /// Upper case.
        Upper = "upper",
        /// The number of words, separated by white space.
        Words = "words",
        /// The number of characters.
        Chars = "chars",
        /// The number of tokens of a prompt. The second operand is the index of the model.
        Tokens = "tokens",
        /// `text(x)`: any value as text; a second operand is the number of decimals.
        Text = "text",
        /// `join(list, separator)`: the items as text, with the separator between them.
        Join = "join",
        /// `a + b` of two texts.
        Concat,
        /// The common prefix of two texts, or the common messages of two conversations. It excludes at least the last
        /// message or character of each, and a space before the point where two strings diverge.
        CommonPrefix = "common_prefix",
        /// A text or a conversation with the given prefix removed.
        RemovePrefix = "remove_prefix",
        /// The messages before the first assistant message.
        Opening = "opening",
        /// A conversation of a system message and then the second operand: a user's text or a conversation.
        System,
        /// A conversation and then the second operand: a user's text or messages.
        Reply,
        /// A user's text or a conversation, with an option of its template: the second operand, a JSON object.
        Options,
        /// A user's text or a conversation, with the images of the second operand in their places.
        Images,
        /// A conversation that only wraps a text, which is continued without the chat template.
        Plain,
    }
}

impl Reduce {
    pub fn all() -> impl Iterator<Item = Reduce> {
        Reduce::NAMED.iter().map(|(_, op)| *op)
    }
}

/// Functions with arguments and rules of their own.
const OTHERS: &[(&str, Builtin)] = &[
    ("clamp", Builtin::Clamp),
    ("stop", Builtin::Stop),
    ("shift", Builtin::Shift),
    ("first", Builtin::First),
    ("last", Builtin::Last),
    ("at_last", Builtin::AtLast),
    ("suffix_sum", Builtin::SuffixSum),
    ("prefix_sum", Builtin::PrefixSum),
    ("len", Builtin::Len),
    ("index", Builtin::Index),
    ("pick", Builtin::Pick),
    ("top", Builtin::Top),
    ("split", Builtin::Split),
    ("latest", Builtin::Latest),
    ("chat", Builtin::Chat),
    ("generate", Builtin::Generate),
    ("answer", Builtin::Answer),
    ("uniform", Builtin::Uniform),
    ("replaced", Builtin::Replaced),
    ("append", Builtin::Append),
    ("lerp", Builtin::Lerp),
    ("logp", Builtin::Pass(ForwardOutput::Logp)),
    ("entropy", Builtin::Pass(ForwardOutput::Entropy)),
    ("value", Builtin::Pass(ForwardOutput::Value)),
    ("score", Builtin::Pass(ForwardOutput::Score)),
];

/// The operation behind a built-in name.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Builtin {
    Unary(Unary),
    Reduce(Reduce),
    Text(TextOp),
    Clamp,
    Stop,
    Shift,
    First,
    Last,
    AtLast,
    SuffixSum,
    PrefixSum,
    Len,
    Index,
    Pick,
    Top,
    Split,
    Latest,
    Chat,
    Generate,
    Answer,
    Uniform,
    Replaced,
    /// Adds rows to a pool, in a `next` statement.
    Append,
    /// Interpolates two models, in a `next` statement.
    Lerp,
    /// One output of a forward pass over a rollout.
    Pass(ForwardOutput),
}

impl Builtin {
    pub fn named(name: &str) -> Option<Builtin> {
        Builtin::all().find(|(candidate, _)| *candidate == name).map(|(_, builtin)| builtin)
    }

    pub fn names() -> impl Iterator<Item = &'static str> {
        Builtin::all().map(|(name, _)| name)
    }

    /// The function's name; empty for an operation that is not written as a call.
    pub fn name(self) -> &'static str {
        Builtin::all().find(|(_, builtin)| *builtin == self).map_or("", |(name, _)| name)
    }

    fn all() -> impl Iterator<Item = (&'static str, Builtin)> {
        let unary = Unary::NAMED.iter().map(|&(name, op)| (name, Builtin::Unary(op)));
        let reduce = Reduce::NAMED.iter().map(|&(name, op)| (name, Self::Reduce(op)));
        let text = TextOp::NAMED.iter().map(|&(name, op)| (name, Builtin::Text(op)));
        unary.chain(reduce).chain(OTHERS.iter().copied()).chain(text)
    }
}
