//! The functions and params that `--use` brings into an expression.

use rlhf_base::secrets;
use rlhf_driver::{Error, Program, Result};
use rlhf_lang::compile::Request;
use rlhf_lang::expression::{Expression, InputValue, compile_expression, compile_in_program, is_program};
use rlhf_lang::graph::Param;

use crate::args::Eval;
use crate::words;

/// The program and the libraries whose names an expression can use.
pub struct Scope {
    /// The first `--use` argument that is a program or a task, rather than a library.
    pub program: Option<Program>,
    /// The modules and files of `--use`, including the program. If two define the same name, the later one wins.
    uses: Vec<String>,
}

impl Scope {
    /// Opens what `--use` names.
    pub fn of(args: &Eval) -> Result<Scope> {
        let mut scope = Scope { program: None, uses: vec![] };
        for word in &args.uses {
            match Program::open(word) {
                Ok(program) if scope.program.is_none() && is_program(&program.text) => {
                    scope.uses.push(program.name.clone());
                    scope.program = Some(program);
                }
                Err(error) if word.ends_with(".rlhf") && std::path::Path::new(word).exists() => return Err(error),
                _ => scope.uses.push(word.clone()),
            }
        }
        Ok(scope)
    }

    /// Adds a program with the lowest precedence, unless `--use` has named one.
    pub fn fall_back_to(&mut self, program: Option<Program>) {
        if let (None, Some(program)) = (&self.program, program) {
            self.uses.insert(0, program.name.clone());
            self.program = Some(program);
        }
    }

    /// Compiles the expression of the command line with the inputs `given`. Its `name=value` arguments override the
    /// program's params. Fails if one of them names no param, or if `--grad` names an overridden param.
    pub fn compile(&self, args: &Eval, given: &[InputValue]) -> Result<Expression> {
        let (others, overrides) = words::split(&args.params)?;
        if let Some(word) = others.first() {
            return Err(Error::usage(format!("`{word}` is a second expression"), "put the whole expression in quotes"));
        }
        let declared = self.program.as_ref().map(|program| program.compile().params).unwrap_or_default();
        for (name, value) in &overrides {
            secrets::learn_override(&declared, name, value);
        }

        let read = |path: &str| std::fs::read_to_string(path).ok();
        let compiled = match &self.program {
            None => {
                let inputs = Vec::from_iter(given.iter().map(|given| given.input.clone()));
                compile_expression(&args.expression, &self.uses, &inputs, &read)
            }
            Some(program) => {
                // Paths on the command line are relative to the working directory, and the program's to its folder.
                let load = |path: &str| {
                    if self.uses.iter().any(|used| used == path) {
                        read(path)
                    } else {
                        program.imported_text(path).or_else(|| read(path))
                    }
                };
                let overrides = [program.params.clone(), overrides.clone()].concat();
                let request = Request { name: &program.name, text: &program.text, overrides: &overrides, load: &load };
                compile_in_program(&args.expression, &request, &self.uses, given)
            }
        };
        let mut compiled =
            compiled.map_err(|(sources, diagnostics)| Error::from(diagnostics).with_sources(&sources))?;

        // The rank needs no params, and they may hold secrets.
        let params = std::mem::take(&mut compiled.graph.params);
        secrets::learn_declarations(&params);
        overrides.iter().try_for_each(|(name, _)| require_param(name, &params))?;
        if let Some(Param { name, .. }) =
            params.iter().find(|param| param.overridden && args.grad.contains(&param.name))
        {
            return Err(Error::usage(
                format!("`--grad {name}` names a param, which is a constant in the program's functions"),
                "pass it to the function as an argument, from an input with another name",
            ));
        }
        Ok(compiled)
    }
}

fn require_param(name: &str, params: &[Param]) -> Result<()> {
    let names = Vec::from_iter(params.iter().map(|param| param.name.as_str()));
    if names.contains(&name) {
        return Ok(());
    }

    let help = if names.is_empty() {
        format!("`--use FILE` names a program with params; an input is given as `--let {name}=…`")
    } else {
        format!("params: {}", names.join(", "))
    };
    Err(Error::usage(format!("`{name}=` names no param"), help))
}
