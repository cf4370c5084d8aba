//! Rules for new code. `earlier-code.txt` counts the exceptions in the files that are older than the rules.

use std::collections::BTreeMap;

use syn::spanned::Spanned;
use syn::visit::{self, Visit};
use syn::{Expr, GenericArgument, Pat, PathArguments, ReturnType, Signature, Type, Visibility};

use crate::source::{SourceFile, product_files};

const TUPLES: &str = "tuples";
const STRINGS: &str = "strings";

/// The lines that break each rule.
#[derive(Default)]
struct Findings(BTreeMap<&'static str, Vec<usize>>);

impl Findings {
    fn of(file: &SourceFile) -> Findings {
        let mut findings = Findings::default();
        findings.visit_file(&syn::parse_file(&file.raw).unwrap());
        findings
    }

    fn add(&mut self, rule: &'static str, node: &impl Spanned) {
        self.0.entry(rule).or_default().push(node.span().start().line);
    }

    fn check_signature(&mut self, visibility: &Visibility, signature: &Signature) {
        if matches!(visibility, Visibility::Public(_)) && has_string_error(signature) {
            self.add(STRINGS, &signature.ident);
        }
    }
}

fn has_string_error(signature: &Signature) -> bool {
    let ReturnType::Type(_, result) = &signature.output else { return false };
    let Type::Path(result) = &**result else { return false };
    let Some(last) = result.path.segments.last().filter(|last| last.ident == "Result") else { return false };
    let PathArguments::AngleBracketed(arguments) = &last.arguments else { return false };
    matches!(arguments.args.get(1), Some(GenericArgument::Type(Type::Path(error))) if error.path.is_ident("String"))
}

impl Visit<'_> for Findings {
    fn visit_local(&mut self, local: &syn::Local) {
        // `let .. else` tests several values at once.
        let value = local.init.as_ref().filter(|init| init.diverge.is_none());
        if matches!(local.pat, Pat::Tuple(_)) && value.is_some_and(|init| matches!(*init.expr, Expr::Tuple(_))) {
            self.add(TUPLES, &local.pat);
        }
        visit::visit_local(self, local);
    }

    fn visit_expr_assign(&mut self, assignment: &syn::ExprAssign) {
        if matches!((&*assignment.left, &*assignment.right), (Expr::Tuple(_), Expr::Tuple(_))) {
            self.add(TUPLES, &assignment.left);
        }
        visit::visit_expr_assign(self, assignment);
    }

    fn visit_item_fn(&mut self, function: &syn::ItemFn) {
        self.check_signature(&function.vis, &function.sig);
        visit::visit_item_fn(self, function);
    }

    fn visit_impl_item_fn(&mut self, function: &syn::ImplItemFn) {
        self.check_signature(&function.vis, &function.sig);
        visit::visit_impl_item_fn(self, function);
    }
}

#[test]
fn new_code_binds_one_value_a_line_and_has_typed_errors() {
    let exceptions: BTreeMap<&str, &str> =
        include_str!("earlier-code.txt").lines().map(|line| line.rsplit_once(' ').unwrap()).collect();
    let mut wrong = Vec::new();
    for file in product_files() {
        for (rule, lines) in Findings::of(file).0 {
            let key = format!("{} {rule}", file.path);
            if lines.len() > exceptions.get(key.as_str()).map_or(0, |count| count.parse().unwrap()) {
                wrong.push(format!("{key} {}, in the lines {lines:?}", lines.len()));
            }
        }
    }
    let advice = "bind one value on a line, and give a public function a type for its error";
    assert!(wrong.is_empty(), "{advice}:\n{}", wrong.join("\n"));
}

#[test]
fn tuple_assignments_and_string_errors_are_found() {
    let code = "pub fn a() -> Result<(), String> {\nlet (a, b) = (1, 2);\n(a, b) = (b, a);\nlet (a, b) = pair();\n}\n\
                fn b() -> Result<(), String> {}\npub fn c() -> Result<String, Error> {}";
    let found = Findings::of(&SourceFile::parse("src/a.rs", code)).0;
    assert_eq!(found, [(STRINGS, vec![1]), (TUPLES, vec![2, 3])].into());
}
