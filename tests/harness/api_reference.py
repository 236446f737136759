"""Renders a module's public names as Markdown, from their signatures and Google-style docstrings.

    reference = Reference("paxoskv", {"connect": ["connect", "Client"], "keys": ["Client.get", "Entry"]})
    assert_generated(page, "keys", reference.render("keys"))

A class is followed by those of its methods that no group names. ":meta private:" in a docstring hides a member. Griffe
reads the source instead of importing it, so the output is the same on every version of Python and in the compiled
build.
"""

import functools
import re
import textwrap

import griffe

from harness.manual import REPOSITORY

WIDTH = 120
CODE_WIDTH = 88
SECTIONS = {"parameters": "Arguments", "returns": "Returns", "yields": "Yields", "raises": "Raises"}
# Descriptions of arguments that help in a docstring, but that a page would repeat for method after method.
OBVIOUS = r": (The keys? to \w+|The new value|One or more node numbers)\.$"


class ApiFinder(griffe.ModuleFinder):
    """Finds only the packages that define public names. Reading all of them takes several times as long."""

    def submodules(self, module):
        found = super().submodules(module)
        return [(parts, path) for parts, path in found if parts[0] in ("check", "client", "core", "sync", "testing")]


@functools.cache
def load_package():
    loader = griffe.GriffeLoader(allow_inspection=False)
    loader.finder = ApiFinder([REPOSITORY])
    return loader.load("paxoskv", try_relative_path=False)


def resolve(member):
    return member.final_target if member.is_alias else member


def anchor(name):
    return "#" + name.lower().replace(".", "")


def qualify(**members):
    """`qualify(Lock="acquire release")` is `["Lock.acquire", "Lock.release"]`."""
    return [f"{owner}.{name}" for owner, names in members.items() for name in names.split()]


def parse_docstring(item):
    if item.docstring is None:
        return []
    return item.docstring.parse("google", warnings=False, returns_named_value=False, returns_multiple_items=False)


def section_items(item, kind):
    return [each for section in parse_docstring(item) if section.kind.value == kind for each in section.value]


def section_text(item, title):
    """The whole text of a section. Griffe takes whatever precedes a colon in "Returns" or "Yields" for a type."""
    [text] = re.findall(rf"^{title}:\n((?: .*\n|\n)+)", item.docstring.value + "\n", re.M)
    return text


def public_members(cls):
    """The members of a class in source order, followed by those that it inherits from classes that are not public."""
    members = dict(cls.members)
    for base in cls.mro():
        if is_exported(base):
            break
        members |= {name: member for name, member in base.members.items() if name not in members}
    return {name: each for name, each in members.items() if not name.startswith("_") and not each.is_alias}


def is_exported(item):
    modules = (load_package(), load_package()["sync"], load_package()["check"], load_package()["testing"])
    return any(item.name in module.exports and resolve(module[item.name]) is item for module in modules)


def is_internal(item):
    """Whether a docstring has Sphinx's marker for a member that users should not call."""
    return item.docstring is not None and ":meta private:" in item.docstring.value


def described_by_reference(item):
    """The parameters that a docstring describes by saying "See `Client.get`", which names a function of `paxoskv`."""
    match = re.search(r"See `(?:paxoskv\.)?(\w+)(?:\.(\w+))?`", item.docstring.value)
    if match is None or match[1] not in load_package().exports:
        return set()
    target = resolve(load_package()[match[1]])
    target = public_members(target)[match[2]] if match[2] else target
    return {each.name for each in section_items(target, "parameters")}


def format_type(annotation, known):
    """The annotation as text. A type alias that is not among the `known` names is replaced by its definition."""
    if not isinstance(annotation, griffe.Expr):
        return str(annotation)
    if not isinstance(annotation, griffe.ExprName | griffe.ExprAttribute):
        return "".join(format_type(part, known) for part in annotation.iterate(flat=False))
    package, _, path = annotation.canonical_path.partition(".")
    if package != "paxoskv":
        return str(annotation)
    try:
        target = resolve(load_package()[path])
    except KeyError, griffe.AliasResolutionError:
        return str(annotation)
    is_alias = target.is_attribute and target.value is not None and not isinstance(target.value, griffe.ExprCall)
    if is_alias and target.parent.is_module and target.name not in known:
        return format_type(target.value, known)
    return str(annotation)


def format_parameter(parameter, known):
    """A private type marks an argument that was left out, so it is hidden and the default is shown as `...`."""
    kinds = griffe.ParameterKind
    stars = {kinds.var_positional: "*", kinds.var_keyword: "**"}.get(parameter.kind, "")
    annotation = f": {format_type(parameter.annotation, known)}" if parameter.annotation else ""
    annotation, markers = re.subn(r" \| _\w+", "", annotation)
    if parameter.default is None or stars:
        return f"{stars}{parameter.name}{annotation}"
    default = "..." if markers else format_type(parameter.default, known).replace("'", '"')
    return f"{parameter.name}{annotation} = {default}"


def parameters(function):
    return [each for each in function.parameters if each.name not in ("self", "cls") and not each.name.startswith("_")]


def positional(function):
    names = [each.name for each in parameters(function) if each.kind is not griffe.ParameterKind.keyword_only]
    return names + ["..."] * (len(names) < len(parameters(function)))


def as_async(item):
    """Show a method that is marked with `markcoroutinefunction` as the `async def` that it is to its callers."""
    decorators = [str(each.value) for each in item.decorators] if item.is_function else []
    if "inspect.markcoroutinefunction" in decorators and "async" not in item.labels:
        item.labels.add("async")
        item.returns = item.returns.slice.elements[-1]
    return item


def format_signature(prefix, function, known, *, returns=True):
    kinds = griffe.ParameterKind
    parts, starred = [], False
    listed = parameters(function)
    for each in listed:
        if each.kind is kinds.keyword_only and not starred:
            parts.append("*")
        starred |= each.kind in (kinds.keyword_only, kinds.var_positional)
        parts.append(format_parameter(each, known))
    if positional := sum(each.kind is kinds.positional_only for each in listed):
        parts.insert(positional, "/")
    result = f" -> {format_type(function.returns, known)}" if returns and function.returns else ""
    line = f"{prefix}({', '.join(parts)}){result}"
    if len(line) <= CODE_WIDTH or not parts:
        return line
    return f"{prefix}(\n" + "".join(f"    {part},\n" for part in parts) + f"){result}"


class Reference:
    """The reference of one module. Creating it fails unless the groups and `elsewhere` cover `__all__` exactly.

    Args:
        module: The module's dotted name.
        groups: Lists of names, such as "connect", "Client" or "Client.get", by the name of the group.
        elsewhere: Link targets of names that are described on another page, or by hand. A type alias among them
            appears by name in signatures; any other is expanded.
        level: The level of the headings.
        compact: Classes whose methods mirror others. The methods are listed, and get no headings.
        implied: Patterns for descriptions that the signature or the page's own text makes needless. They are searched
            in lines such as "Client.put ttl: Seconds until ...", with an argument, an error or "Returns" as the label.
        brief: Methods that get one list item in the entry of their class, instead of a heading.
    """

    def __init__(self, module, groups, elsewhere=None, level=3, compact=(), implied=(), brief=()):
        self.compact, self.implied, self.brief = compact, implied, brief
        self.module = load_package()[module.partition(".")[2]] if "." in module else load_package()
        self.level = level
        listed = [name for names in groups.values() for name in names]
        self.groups = {
            group: [
                each for name in names for each in (name, *self.methods(name)) if each == name or each not in listed
            ]
            for group, names in groups.items()
        }
        self.headings = headings = [name for names in self.groups.values() for name in names]
        missing = set(self.module.exports) - set(headings) - set(elsewhere or ())
        assert not missing, f"public names in no group: {sorted(missing)}"
        private = {name.partition(".")[0] for name in listed} - set(self.module.exports)
        assert not private, f"not in {module}.__all__: {sorted(private)}"
        anchors = [anchor(name) for name in headings]
        assert len(set(anchors)) == len(anchors), f"duplicate anchors: { {a for a in anchors if anchors.count(a) > 1} }"
        self.links = {name: anchor(name) for name in headings} | (elsewhere or {})
        self.links |= {name: anchor(name.partition(".")[0]) for name in brief}
        for name in headings:
            for attribute in self.attributes(self.find(name)):
                self.links.setdefault(f"{name}.{attribute}", anchor(name))

    def links_from_elsewhere(self, page):
        """The link targets of this reference's names, for use on another page. `page` is where it is embedded."""
        return {name: page + target for name, target in self.links.items() if target.startswith("#")}

    def find(self, name):
        owner, _, member = name.partition(".")
        item = resolve(self.module[owner])
        return as_async(public_members(item)[member]) if member else item

    def methods(self, name):
        item = self.find(name)
        members = public_members(item) if item.is_class and name not in self.compact else {}
        return [f"{name}.{key}" for key, each in members.items() if each.is_function and not is_internal(each)]

    def attributes(self, item):
        """The attributes and properties of a class that have a docstring or an entry under "Attributes:"."""
        if not item.is_class:
            return {}
        members = {name: each for name, each in public_members(item).items() if each.is_attribute}
        texts = {each.name: each.description for each in section_items(item, "attributes")}
        assert set(texts) <= set(members), f"{item.path} has no attributes {sorted(set(texts) - set(members))}"
        for name, each in members.items():
            if each.docstring and not is_internal(each):
                texts.setdefault(name, each.docstring.value)
        return {name: (members[name], text) for name, text in texts.items()}

    def render(self, group):
        """The Markdown of one group. Fails with a list of everything in it that lacks a description."""
        problems = [f"{name}: {problem}" for name in self.groups[group] for problem in self.find_problems(name)]
        assert not problems, "\n".join(problems)
        names = [name for name in self.groups[group] if name not in self.brief]
        return "\n\n".join(block for name in names for block in self.render_entry(name))

    def find_problems(self, name):
        item = self.find(name)
        if item.docstring is None:
            yield "no docstring"
            return
        function = self.constructor(item) if item.is_class else item if item.is_function else None
        expected = {each.name for each in parameters(function)} if function else set()
        described = {each.name.lstrip("*") for each in section_items(item, "parameters")}
        yield from (f"there is no parameter {each}" for each in sorted(described - expected))
        described |= set(self.attributes(item)) | described_by_reference(item)
        yield from (f"parameter {each} is not described" for each in sorted(expected - described))
        for key, member in public_members(item).items() if item.is_class else ():
            is_field = "NamedTuple" in map(str, item.bases) and member.is_attribute
            if (is_field or "property" in member.labels) and key not in described and not is_internal(member):
                yield f"attribute {key} is not described"

    def constructor(self, cls):
        """The `__init__` to show: that of a dataclass or of a class with "Args:". Users do not create the others."""
        if "dataclass" in cls.labels or section_items(cls, "parameters"):
            return cls.all_members.get("__init__")
        return None

    def render_entry(self, name):
        yield f"{'#' * self.level} `{name}`"
        if (declaration := self.format_declaration(name)) != f"class {name}":
            yield f"```python\n{declaration}\n```"
        yield from self.render_description(name)
        if name in self.compact:
            yield from self.render_members(name)
        if methods := [each for each in self.brief if each.startswith(f"{name}.")]:
            yield "**Methods:**" if len(methods) == len(self.methods(name)) else "**Methods,** besides those below:"
            yield "\n".join(map(self.format_brief, methods))

    def format_brief(self, name):
        """One list item with a method's arguments and defaults, and all of its description, but without types."""
        method, arguments = self.find(name), []
        for each in parameters(method):
            if each.kind is griffe.ParameterKind.keyword_only and "*" not in arguments:
                arguments.append("*")
            arguments.append(re.sub(r":[^=]*| ", "", format_parameter(each, self.links)))
        text = "\n".join(self.render_description(name))
        text = re.sub(r"\*\*Returns:\*\* (The|Any|One)?", lambda match: f"Returns {(match[1] or '').lower()}", text)
        text = re.sub(r"\*\*Raises:\*\*", "Raises", text)
        text = re.sub(r"\*\*Arguments:\*\*|^- ", "", text, flags=re.M)
        call = f"{'await ' * ('async' in method.labels)}{method.name}({', '.join(arguments)})"
        return self.wrap(f"- `{call}`: {text}", name, "  ")

    def render_members(self, name):
        """Name the members that only refer to their originals, and give a line to each of the others."""
        plain, lines = [], []
        for key, member in public_members(self.find(name)).items():
            text = " ".join([each.value for each in parse_docstring(member) if each.kind.value == "text"])
            text = re.sub(r"See `\w+\.\w+`\.", "", text).strip()
            if not text:
                plain.append(f"`{key}`")
            elif member.is_function:
                lines.append(self.wrap(f"- `{key}({', '.join(positional(member))})`: {text}", name, "  "))
            else:
                lines.append(self.wrap(f"- `{key}`: {text}", name, "  "))
        if plain:
            yield self.wrap(f"**Members:** {', '.join(plain)}" + (", and:" if lines else "."), name)
        if lines:
            yield "\n".join(lines)

    def format_declaration(self, name):
        item = self.find(name)
        if item.is_function:
            decorators = "".join(f"@{each}\n" for each in ("classmethod", "staticmethod") if each in item.labels)
            return "\n".join(
                format_signature(f"{decorators}{'async ' * ('async' in each.labels)}def {item.name}", each, self.links)
                for each in item.overloads or [item]
            )
        if not item.is_class:
            annotation = f": {format_type(item.annotation, self.links)}" if item.annotation else ""
            return name + annotation + (f" = {format_type(item.value, self.links)}" if item.value else "")
        if item.type_parameters:
            name += f"[{', '.join(each.name for each in item.type_parameters)}]"
        if constructor := self.constructor(item):
            return format_signature(f"class {name}", constructor, self.links, returns=False)
        bases = [str(base) for base in item.bases if str(base) in self.links or "paxoskv" not in base.canonical_path]
        return f"class {name}({', '.join(bases)})" if bases else f"class {name}"

    def render_description(self, name):
        item = self.find(name)
        for section in parse_docstring(item):
            kind = section.kind.value
            if kind == "text":
                yield self.link(section.value, name)
            elif kind in ("returns", "yields"):
                text = section_text(item, SECTIONS[kind])
                if not self.is_implied(name, SECTIONS[kind], text):
                    yield self.wrap(f"**{SECTIONS[kind]}:** {text}", name)
            elif kind in ("parameters", "raises"):
                entries = [(each.name if kind == "parameters" else each.annotation, each) for each in section.value]
                entries = [(key, each) for key, each in entries if not self.is_implied(name, key, each.description)]
                if lines := [self.wrap(f"- `{label}`: {each.description}", name, "  ") for label, each in entries]:
                    yield f"**{SECTIONS[kind]}:**"
                    yield "\n".join(lines)
            else:
                assert kind == "attributes", f"{name}: the generator does not render a section of kind {kind}"
        if name not in self.compact and (attributes := self.attributes(item)):
            yield "**Attributes:**"
            yield "\n".join(self.format_attribute(name, *each) for each in attributes.values())

    def is_implied(self, name, label, text):
        """Whether the page leaves out this description of an argument, a result or an error."""
        line = f"{name} {label}: {' '.join(text.split())}"
        return any(re.search(pattern, line) for pattern in (OBVIOUS, *self.implied))

    def format_attribute(self, owner, attribute, text):
        annotation = f" (`{format_type(attribute.annotation, self.links)}`)" if attribute.annotation else ""
        return self.wrap(f"- `{attribute.name}`{annotation}: {text}", owner, "  ")

    def wrap(self, text, name, indent=""):
        """Link and fill one paragraph, without breaking a line inside a code span or a link."""
        text = self.link(" ".join(text.split()), name)
        text = re.sub(r"`[^`]*`|\[[^]]*\]\(", lambda span: span[0].replace(" ", "\0"), text)
        lines = textwrap.wrap(text, WIDTH, subsequent_indent=indent, break_long_words=False, break_on_hyphens=False)
        return "\n".join(lines).replace("\0", " ")

    def link(self, text, name):
        """Link `Class`, `Class.member` and `function()`, and `method()` of the same class. Leave code blocks alone."""
        owner = name.partition(".")[0]

        def replace(match):
            word, call = match["word"], match["call"]
            if word is None or not (call or "." in word or word[0].isupper()):
                return match[0]
            target = (call and self.links.get(f"{owner}.{word}")) or self.links.get(word)
            return match[0] if target in (None, self.links.get(name)) else f"[{match[0]}]({target})"

        return re.sub(
            r"(?s:```.*?```)|\[[^]`]*(`[^`]*`[^]`]*)*\]\(|`(?P<word>[\w.]+)(?P<call>\(\))?`|`[^`]*`", replace, text
        )
