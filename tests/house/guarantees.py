"""Find code that puts something else in the place of syncing, signing or verifying."""

import ast

FUNCTIONS = {"fdatasync", "fsync", "sign", "sync", "sync_file", "verify"}
CLASSES = {"PosixAppendFile", "SignatureVerifier", "SigningKey"}


def replaces_a_guarantee(node: ast.AST) -> bool:
    """Return whether a node derives from such a class, assigns to such a function, or imports a benchmark."""
    match node:
        case ast.ClassDef(bases=bases):
            return any(ast.unparse(base).rpartition(".")[2] in CLASSES for base in bases)
        case ast.Attribute(value=owner, attr=name, ctx=ast.Store()):
            return name in FUNCTIONS | CLASSES and ast.unparse(owner) != "self"
        case ast.Call(func=ast.Name("setattr"), args=[_, ast.Constant(name), _]):
            return name in FUNCTIONS | CLASSES
        case ast.Tuple(elts=[ast.Name(owner), ast.Constant(name), _]):  # the arguments of a later `setattr`
            return name in CLASSES or (owner in CLASSES and name in FUNCTIONS)
        case ast.ImportFrom(module=str(name)) | ast.alias(name=name):
            return name.partition(".")[0] == "benchmarks"
    return False
