//! The repository's Rust files, as syn reads them: their words, functions and imports.

use std::collections::BTreeMap;
use std::fs;
use std::ops::RangeInclusive;
use std::path::Path;
use std::sync::LazyLock;

use proc_macro2::{Delimiter, Spacing, TokenStream, TokenTree};
use syn::spanned::Spanned;
use syn::visit::{self, Visit};

/// One Rust file.
#[derive(Default)]
pub(crate) struct SourceFile {
    /// Path from the repository's root.
    pub(crate) path: String,
    /// Module path in the crate: `src/disk/uring.rs` is disk, uring; `src/lib.rs` is empty.
    pub(crate) module: Vec<String>,
    pub(crate) raw: String,
    /// The code without comments, also inside macros. A path is one token, and a literal is `"`.
    pub(crate) tokens: Vec<Token>,
    /// The name and the lines of each function.
    pub(crate) functions: Vec<(String, RangeInclusive<usize>)>,
    /// Each imported name, with its path as written and its line. A declared module has an empty path.
    imports: Vec<(String, String, usize)>,
    import_lines: Vec<RangeInclusive<usize>>,
    /// The lines under `#[cfg(test)]`.
    test_lines: Vec<RangeInclusive<usize>>,
    /// Whether the walk has seen `#[cfg(test)]` on its innermost node.
    is_test_node: bool,
}

pub(crate) struct Token {
    pub(crate) text: String,
    /// Line number, from 1.
    pub(crate) line: usize,
}

/// Returns all Rust files of the repository.
pub(crate) fn all_files() -> &'static [SourceFile] {
    static FILES: LazyLock<Vec<SourceFile>> = LazyLock::new(|| {
        let mut paths = Vec::new();
        for directory in ["src", "bench", "examples", "sqlite", "tests"] {
            collect(&root().join(directory), &mut paths);
        }
        paths.retain(|path| path.extension().is_some_and(|extension| extension == "rs"));
        assert!(paths.len() > 500, "only {} files were found", paths.len());
        let names = paths.iter().map(|path| path.strip_prefix(root()).unwrap().to_str().unwrap());
        names.map(|name| SourceFile::parse(name, &fs::read_to_string(root().join(name)).unwrap())).collect()
    });
    &FILES
}

/// Returns the files of `src`, without the files of tests.
pub(crate) fn product_files() -> impl Iterator<Item = &'static SourceFile> {
    let files = all_files().iter().filter(|file| file.path.starts_with("src/"));
    let test_modules: Vec<_> = files.clone().flat_map(SourceFile::test_modules).collect();
    files.filter(move |file| !test_modules.iter().any(|test| file.module.starts_with(test)))
}

pub(crate) fn root() -> &'static Path {
    Path::new(env!("CARGO_MANIFEST_DIR"))
}

pub(crate) fn collect(directory: &Path, into: &mut Vec<std::path::PathBuf>) {
    let Ok(entries) = fs::read_dir(directory) else { return };
    let mut entries: Vec<_> = entries.map(|entry| entry.unwrap().path()).collect();
    entries.sort();
    for path in entries {
        if path.is_dir() {
            collect(&path, into);
        } else {
            into.push(path);
        }
    }
}

fn module_of(path: &str) -> Vec<String> {
    let inside = path.strip_prefix("src/").unwrap_or(path).trim_end_matches(".rs");
    let mut module: Vec<String> = inside.split('/').map(str::to_owned).collect();
    if matches!(module.last().map(String::as_str), Some("mod" | "lib" | "main")) {
        module.pop();
    }
    module
}

fn lines_of(node: &impl Spanned) -> RangeInclusive<usize> {
    node.span().start().line..=node.span().end().line
}

impl SourceFile {
    pub(crate) fn parse(path: &str, raw: &str) -> SourceFile {
        let mut file =
            SourceFile { path: path.into(), module: module_of(path), raw: raw.into(), ..SourceFile::default() };
        let stream: TokenStream = raw.parse().unwrap_or_else(|error| panic!("{path}: {error}"));
        file.add_tokens(stream.clone());
        file.visit_file(&syn::parse2(stream).unwrap_or_else(|error| panic!("{path}: {error}")));
        file
    }

    /// Returns the tokens outside `#[cfg(test)]`.
    pub(crate) fn product_tokens(&self) -> Vec<&Token> {
        self.tokens.iter().filter(|token| !self.is_test(token.line)).collect()
    }

    /// Returns every path of this crate that the product's code names, from the crate's root, with its line.
    pub(crate) fn paths(&self) -> Vec<(String, usize)> {
        let mut found = Vec::new();
        let mut names = BTreeMap::new();
        for (name, written, line) in self.imports.iter().filter(|(.., line)| !self.is_test(*line)) {
            let is_declaration = written.is_empty();
            let path = if is_declaration {
                self.resolve(&format!("self::{name}"), &names)
            } else {
                self.resolve(written, &names)
            };
            let Some(path) = path else { continue };
            if !is_declaration {
                found.push((path.join("::"), *line));
            }
            names.insert(name.as_str(), path);
        }
        for token in self.product_tokens() {
            if !self.import_lines.iter().any(|lines| lines.contains(&token.line)) {
                let path = self.resolve(token.text.trim_end_matches(':'), &names);
                found.extend(path.map(|path| (path.join("::"), token.line)));
            }
        }
        found
    }

    /// Whether the comment above `line`, or above the statement that contains it, says SAFETY.
    pub(crate) fn has_safety_comment(&self, line: usize) -> bool {
        let above: Vec<&str> = self.raw.lines().take(line - 1).map(str::trim).collect();
        let statement = above
            .iter()
            .rev()
            .take_while(|text| text.starts_with("//") || !(text.is_empty() || text.ends_with([';', '{', '}', ','])));
        statement.filter(|text| text.starts_with("//")).any(|comment| comment.contains("SAFETY"))
    }

    fn resolve(&self, written: &str, names: &BTreeMap<&str, Vec<String>>) -> Option<Vec<String>> {
        let in_bin = self.path.starts_with("src/bin/");
        let (first, rest) = written.split_once("::")?;
        let (mut path, rest) = match first {
            "crate" => (self.module[..usize::from(in_bin)].to_vec(), rest),
            "plimsoll" if in_bin => (Vec::new(), rest),
            "self" | "super" => (self.module.clone(), written),
            name => (names.get(name)?.clone(), rest),
        };
        for segment in rest.split("::") {
            match segment {
                "super" => drop(path.pop()),
                "self" | "*" => {}
                name => path.push(name.to_owned()),
            }
        }
        Some(path)
    }

    fn is_test(&self, line: usize) -> bool {
        self.test_lines.iter().any(|lines| lines.contains(&line))
    }

    fn test_modules(&self) -> Vec<Vec<String>> {
        let declared = self.imports.iter().filter(|(_, written, line)| written.is_empty() && self.is_test(*line));
        declared.map(|(name, ..)| [&self.module[..], std::slice::from_ref(name)].concat()).collect()
    }

    fn add_tokens(&mut self, stream: TokenStream) {
        for tree in stream {
            let line = tree.span().start().line;
            let text = match &tree {
                TokenTree::Literal(_) => "\"".to_owned(),
                TokenTree::Group(group) if group.delimiter() == Delimiter::Brace => "{".to_owned(),
                TokenTree::Group(_) => "(".to_owned(),
                word => word.to_string(),
            };
            let begins_separator =
                matches!(&tree, TokenTree::Punct(sign) if text == ":" && sign.spacing() == Spacing::Joint);
            match self.tokens.last_mut() {
                Some(last) if last.text.ends_with("::") && matches!(tree, TokenTree::Ident(_)) => last.text += &text,
                Some(last) if begins_separator || text == ":" && last.text.ends_with(':') => last.text += &text,
                _ => self.tokens.push(Token { text, line }),
            }
            if let TokenTree::Group(group) = tree {
                self.add_tokens(group.stream());
            }
        }
    }

    fn add_imports(&mut self, prefix: &str, tree: &syn::UseTree) {
        let (name, last) = match tree {
            syn::UseTree::Path(path) => return self.add_imports(&format!("{prefix}{}::", path.ident), &path.tree),
            syn::UseTree::Group(group) => return group.items.iter().for_each(|item| self.add_imports(prefix, item)),
            syn::UseTree::Glob(_) => ("*".to_owned(), "*".to_owned()),
            syn::UseTree::Rename(rename) => (rename.rename.to_string(), rename.ident.to_string()),
            syn::UseTree::Name(leaf) if leaf.ident == "self" => {
                (prefix.rsplit("::").nth(1).unwrap_or("").to_owned(), "self".to_owned())
            }
            syn::UseTree::Name(leaf) => (leaf.ident.to_string(), leaf.ident.to_string()),
        };
        self.imports.push((name, format!("{prefix}{last}"), tree.span().start().line));
    }

    fn add_function(&mut self, signature: &syn::Signature, body: &syn::Block) {
        let lines = signature.ident.span().start().line..=body.brace_token.span.close().end().line;
        self.functions.push((signature.ident.to_string(), lines));
    }

    /// Walks a node that can have attributes, and notes its lines if it is only for tests.
    fn walk_node(&mut self, node: &impl Spanned, walk: impl FnOnce(&mut SourceFile)) {
        let outer = std::mem::take(&mut self.is_test_node);
        walk(self);
        if std::mem::replace(&mut self.is_test_node, outer) {
            self.test_lines.push(lines_of(node));
        }
    }
}

impl Visit<'_> for SourceFile {
    fn visit_attribute(&mut self, attribute: &syn::Attribute) {
        if let (true, Ok(list)) = (attribute.path().is_ident("cfg"), attribute.meta.require_list()) {
            let condition = list.tokens.to_string().replace(' ', "");
            self.is_test_node |= matches!(&*condition, "test" | "doctest") || condition.starts_with("all(test,");
        }
    }

    fn visit_item(&mut self, item: &syn::Item) {
        match item {
            syn::Item::Fn(function) => self.add_function(&function.sig, &function.block),
            syn::Item::Use(import) => {
                self.add_imports("", &import.tree);
                self.import_lines.push(lines_of(import));
            }
            syn::Item::Mod(module) => {
                self.imports.push((module.ident.to_string(), String::new(), module.ident.span().start().line))
            }
            _ => {}
        }
        self.walk_node(item, |file| visit::visit_item(file, item));
    }

    fn visit_impl_item(&mut self, item: &syn::ImplItem) {
        if let syn::ImplItem::Fn(function) = item {
            self.add_function(&function.sig, &function.block);
        }
        self.walk_node(item, |file| visit::visit_impl_item(file, item));
    }

    fn visit_trait_item(&mut self, item: &syn::TraitItem) {
        if let syn::TraitItem::Fn(syn::TraitItemFn { sig, default: Some(body), .. }) = item {
            self.add_function(sig, body);
        }
        self.walk_node(item, |file| visit::visit_trait_item(file, item));
    }

    fn visit_stmt(&mut self, statement: &syn::Stmt) {
        self.walk_node(statement, |file| visit::visit_stmt(file, statement));
    }

    fn visit_field(&mut self, field: &syn::Field) {
        self.walk_node(field, |file| visit::visit_field(file, field));
    }

    fn visit_variant(&mut self, variant: &syn::Variant) {
        self.walk_node(variant, |file| visit::visit_variant(file, variant));
    }
}

/// Checks the reader that all rules rely on.
#[test]
fn the_parser_sees_through_disguises() {
    let raw = "use crate::io::{self, disk::{Uring as Ring, blocking::*}, Disk};\n\
               fn f<'a>(x: &'a str) { let _ = (\"crate::node\", '\"', r#\"crate::ffi \" \"#); /* crate::sim */ }\n\
               fn g() { assert!(io::link::open::<u8>()); let _: crate::types::Index = super::raft::zero(); } // crate::bin\n\
               #[cfg(test)]\nmod tests { use crate::client; }\n#[cfg(test)]\nmod more;\n";
    let file = SourceFile::parse("src/log/segment.rs", raw);
    let seen: Vec<String> = file.paths().into_iter().map(|(path, _)| path).collect();
    let expected = [
        "io",
        "io::disk::Uring",
        "io::disk::blocking",
        "io::Disk",
        "io::link::open",
        "types::Index",
        "log::raft::zero",
    ];
    assert_eq!(seen, expected);
    assert_eq!(file.test_modules(), [["log", "segment", "tests"], ["log", "segment", "more"]]);
    assert_eq!(file.functions, [("f".to_owned(), 2..=2), ("g".to_owned(), 3..=3)]);

    for (body, line, is_explained) in [
        ("// SAFETY: because\nlet x =\n    unsafe { y() };", 4, true),
        ("// SAFETY: because\nlet a = 1;\nlet x = unsafe { y() };", 4, false),
        ("let a = \"SAFETY\";\nlet x = unsafe { y() };", 3, false),
    ] {
        let file = SourceFile::parse("", &format!("fn f() {{\n{body}\n}}"));
        assert_eq!(file.has_safety_comment(line), is_explained, "{body}");
    }
}
