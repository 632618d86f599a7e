//! D312: checks the methods of an environment and their arguments, by parsing its Python file without running it.
//!
//! An environment is a tool function, a list of tools, or a class. A class has `reset`, and either `step`, which gets
//! the text of each turn, or public methods that the model calls as tools.
//!
//! Anything that a base class, a decorator or an assignment may change is left to the run.

use std::path::Path;

use rlhf_lang::diag::{Code, Diagnostic};
use rlhf_lang::graph::{Graph, Reward, RewardId, RewardSource};
use rlhf_workers::process::UserCode;
use tree_sitter::Node;

use super::python_names::{children, parse};

/// The definition of a name in a Python file.
enum Definition {
    /// A function, or a list.
    Tools,
    Class(Class),
}

struct Class {
    methods: Vec<Method>,
    /// Whether its source shows all its methods.
    shows_all_methods: bool,
    /// Whether `reward` or `get_reward` occurs in the file.
    names_reward: bool,
}

#[derive(Default)]
struct Method {
    name: String,
    line: usize,
    /// The parameters other than `self`.
    parameters: Vec<String>,
    /// The parameters without a default.
    required: Vec<String>,
    /// Whether it has `*args` or `**kwargs`, or a decorator.
    takes_any: bool,
    /// The lengths of the tuples that its `return` statements spell out.
    returns: Vec<usize>,
    has_docstring: bool,
}

/// `graph` is that of one task, and `whole` that of the run.
pub fn check([graph, whole]: [&Graph; 2], folder: &Path) -> Vec<Diagnostic> {
    let own = (0..).map(RewardId).zip(&whole.rewards).filter(|(id, _)| !super::is_of_other_tasks([graph, whole], *id));
    own.filter_map(|(id, env)| check_one(env, whole.reads_reward(id), folder)).collect()
}

/// Checks one environment. `reads_rewards` tells whether the program reads its rewards.
fn check_one(env: &Reward, reads_rewards: bool, folder: &Path) -> Option<Diagnostic> {
    let RewardSource::Python { file, function, span } = &env.source else {
        return None;
    };
    let definition = definition(env, folder)?;

    let unrewarded = if reads_rewards && !env.has_reward_functions() { no_reward(&definition) } else { None };
    if let Some((problem, help)) = signature_mismatch(&definition, env).or(unrewarded) {
        let message = format!("`{function}` of `{file}` {problem}");
        return Some(Diagnostic::error(Code::RewardUnresolvable, *span, message).help(help));
    }

    let Definition::Class(class) = definition else {
        return None;
    };
    if let Some(hidden) = class.hidden_tool()
        && env.options.tools.is_none()
    {
        let message = format!("`step` of `{function}` gets each turn's whole text, so `{hidden}` is not a tool");
        let help = format!(
            "`tools: [\"step\", \"{hidden}\"]` makes both tools, as in TRL; `tools: []` keeps the current behaviour"
        );
        return Some(Diagnostic::warning(Code::RewardUnresolvable, *span, message).help(help));
    }

    let message = format!("`{}` gives rewards, and the program reads none", env.name);
    let help = "read them as `.reward` of its rollout";
    let unread = Diagnostic::warning(Code::UnusedReward, env.span, message).help(help);
    (!reads_rewards && (class.gives_rewards() || env.has_reward_functions())).then_some(unread)
}

/// Whether an environment is sure to have tools.
pub fn has_tools(env: &Reward, folder: &Path) -> bool {
    definition(env, folder).is_some_and(|definition| match definition {
        Definition::Tools => true,
        Definition::Class(class) => class.shows_all_methods && class.method("step").is_none() && class.has_actions(),
    })
}

/// A mismatch between the definition and how it is called: the message and the help.
fn signature_mismatch(definition: &Definition, env: &Reward) -> Option<(String, String)> {
    let declared: Vec<&String> = env.params.iter().map(|(name, _)| name).collect();
    let Definition::Class(class) = definition else {
        let problem = format!("has no `reset` that could take `{}`", declared.first()?);
        return Some((
            problem,
            "a tool gets its arguments from the model; only a class gets arguments from the row".into(),
        ));
    };

    let listed: String = declared.iter().map(|name| format!(", {name}")).collect();
    let reset_help =
        format!("`def reset(self{listed}):` gets the arguments of `{}` by name, and may take a `seed`", env.name);
    let step_help = "`def step(self, text):` gets what the model wrote, and returns `reply, reward, done`".to_string();

    if class.shows_all_methods && class.method("reset").is_none() {
        return Some(("has no `reset`".into(), reset_help));
    }
    if class.shows_all_methods && !class.has_actions() {
        return Some(("has no `step`, and no methods that are tools".into(), step_help));
    }

    if let Some(method) = class.method("step") {
        let line = method.line;
        let required_count = method.required.len();
        if required_count > 1 || method.parameters.is_empty() && !method.takes_any {
            let problem = format!("has a `step` with {required_count} arguments in line {line}");
            return Some((problem, step_help + "; `tools: [\"step\", …]` makes it a tool"));
        }
        // `step` returns `reply, reward, done`, or the four or five values of Gym and Gymnasium.
        let wrong = method.returns.iter().find(|n| !(3..=5).contains(*n));
        if let Some(count) = wrong
            && !method.takes_any
        {
            let problem = format!("has a `step` that returns {count} values, in line {line}");
            return Some((problem, step_help));
        }
    }

    let method = class.method("reset")?;
    let is_given = |name: &String| {
        declared.contains(&name)
            || name == "seed"
            || name == "options"
            || name == "prompt" && env.has_reward_functions()
    };
    let accepts = |name: &String| {
        method.takes_any || method.parameters.iter().any(|parameter| parameter == name || parameter == "options")
    };

    let problem = match method.required.iter().find(|name| !is_given(name)) {
        Some(name) => format!("needs `{name}`"),
        None => format!("takes no `{}`", declared.iter().find(|name| !accepts(name))?),
    };
    let line = method.line;
    Some((format!("has a `reset` that {problem}, in line {line}"), reset_help))
}

fn no_reward(definition: &Definition) -> Option<(String, String)> {
    let gives_none = match definition {
        Definition::Tools => true,
        Definition::Class(class) => class.shows_all_methods && class.method("step").is_none() && !class.names_reward,
    };
    let help = "a class provides one through `get_reward(self)` or an attribute `reward`; name a function over `environments` with `reward:`, or score `.text` in the program";
    gives_none.then(|| ("gives no reward, and the program reads one".into(), help.into()))
}

impl Class {
    fn method(&self, name: &str) -> Option<&Method> {
        self.methods.iter().rfind(|method| method.name == name)
    }

    /// A method that looks like a tool, but is not offered as one because the class has `step`: it is public, has a
    /// docstring, and is not a standard method of environments.
    fn hidden_tool(&self) -> Option<&str> {
        self.method("step")?;
        let known = ["step", "reset", "get_reward", "close", "render", "seed"];
        let mut documented = self.methods.iter().filter(|m| m.has_docstring).map(|m| m.name.as_str());
        documented.find(|name| !name.starts_with('_') && !known.contains(name))
    }

    fn gives_rewards(&self) -> bool {
        self.method("get_reward").is_some() || self.method("step").is_some_and(|step| !step.returns.is_empty())
    }

    /// Whether the class has `step` or a tool. `close` counts as a tool only if it requires arguments.
    fn has_actions(&self) -> bool {
        let actions = self.methods.iter().filter(|m| m.name != "close" || !m.required.is_empty());
        let mut names = actions.map(|method| method.name.as_str());
        names.any(|name| !name.starts_with('_') && !["reset", "get_reward"].contains(&name))
    }
}

/// Reads the last top-level definition of an environment's name. `None` if the source does not show what it is, and for
/// a plain reward, an agent, or an environment that lists its `tools:`.
fn definition(env: &Reward, folder: &Path) -> Option<Definition> {
    let (Some(_), RewardSource::Python { file, function, .. }) = (env.turns, &env.source) else {
        return None;
    };
    if env.options.agent.is_some() || env.options.tools.iter().any(|tools| !tools.is_empty()) {
        return None;
    }

    let text = std::fs::read_to_string(UserCode::local_file(folder, file)?).ok()?;
    let tree = parse(&text)?;
    let mut statements = children(tree.root_node()).into_iter().map(unwrap_statement);
    let node =
        statements.rfind(|node| field(*node, "name", &text).or(field(*node, "left", &text)) == Some(function))?;

    match node.kind() {
        "class_definition" => {
            let body = children(node.child_by_field_name("body")?);
            let may_define_methods = |node: &Node| match unwrap_statement(*node).kind() {
                "assignment" => {
                    matches!(field(unwrap_statement(*node), "left", &text), Some("step" | "reset"))
                }
                kind => !["function_definition", "string", "comment", "pass_statement"].contains(&kind),
            };
            Some(Definition::Class(Class {
                methods: body.iter().filter_map(|node| method(*node, &text)).collect(),
                shows_all_methods: node.child_by_field_name("superclasses").is_none()
                    && node.parent()?.kind() == "module"
                    && !body.iter().any(may_define_methods),
                names_reward: rlhf_text::pattern(r"\b(get_)?reward\b").is_match(&text),
            }))
        }
        // A function that needs no arguments may be a factory, unless it returns one of Python's own types.
        "function_definition" => {
            let parameters = children(node.child_by_field_name("parameters")?);
            let is_required = |p: &Node| {
                ["identifier", "typed_parameter"].contains(&p.kind()) && !text[p.byte_range()].starts_with('*')
            };
            let returns = field(node, "return_type", &text).and_then(|ty| ty.split('[').next());
            let returns_builtin = matches!(returns, Some("str" | "int" | "float" | "bool" | "list" | "dict" | "None"));
            (env.options.args.is_none() && (returns_builtin || parameters.iter().any(is_required)))
                .then_some(Definition::Tools)
        }
        _ => (node.child_by_field_name("right")?.kind() == "list").then_some(Definition::Tools),
    }
}

fn method(statement: Node, text: &str) -> Option<Method> {
    let node = unwrap_statement(statement);
    let parameters = children(node.child_by_field_name("parameters")?);
    // A decorator may change the signature, so the parameters of a decorated method are not read.
    let is_decorated = node != statement;
    let mut method = Method {
        name: field(node, "name", text)?.into(),
        line: node.start_position().row + 1,
        takes_any: is_decorated,
        has_docstring: !is_decorated
            && node
                .child_by_field_name("body")?
                .named_child(0)
                .is_some_and(|first| unwrap_statement(first).kind() == "string"),
        ..Method::default()
    };

    // The first parameter is `self`.
    for parameter in parameters.iter().filter(|p| !is_decorated && p.kind() != "comment").skip(1) {
        match text[parameter.byte_range()].split([':', '=']).next()?.trim() {
            "*" | "/" => {}
            name if name.starts_with('*') => method.takes_any = true,
            name => {
                method.parameters.push(name.into());
                if parameter.child_by_field_name("value").is_none() {
                    method.required.push(name.into());
                }
            }
        }
    }

    // Collect the lengths of returned tuples, except in nested functions. A tuple with `*rest` has no known length.
    let mut pending = children(node);
    while let Some(part) = pending.pop() {
        match (part.kind(), part.named_child(0)) {
            ("function_definition", _) => {}
            ("return_statement", Some(values)) if ["expression_list", "tuple"].contains(&values.kind()) => {
                let kinds: Vec<&str> =
                    children(values).iter().map(Node::kind).filter(|kind| *kind != "comment").collect();
                if !kinds.contains(&"list_splat") {
                    method.returns.push(kinds.len());
                }
            }
            _ => pending.extend(children(part)),
        }
    }
    Some(method)
}

/// The definition inside a decorated statement, or the expression inside an expression statement.
fn unwrap_statement(statement: Node) -> Node {
    let expression = statement.named_child(0).filter(|_| statement.kind() == "expression_statement");
    statement.child_by_field_name("definition").or(expression).unwrap_or(statement)
}

fn field<'t>(node: Node, name: &str, text: &'t str) -> Option<&'t str> {
    Some(&text[node.child_by_field_name(name)?.byte_range()])
}
