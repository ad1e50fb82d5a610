"""Translates the shipped PTX, instruction by instruction, into C++ that the fake driver runs.

    python tests/cpp/translate_ptx.py      # after cpp/gpu/make_ptx.py

The result is one thread's function. Its loads and stores go through the fake's memory, which checks
bounds and alignment. An instruction that is not known here is an error.
"""

import re
from pathlib import Path

SOURCE = Path(__file__).parents[2] / "cpp/gpu/gather_scatter_ptx.h"
TARGET = Path(__file__).with_name("ptx_thread.inc")
HEAD = """// Generated from cpp/gpu/gather_scatter_ptx.h by translate_ptx.py; do not edit.
template <class Memory>
void ptx_thread(uint32_t ctaid_x, uint32_t tid_x, uint32_t ntid_x, uint32_t nctaid_x, Memory& m) {
"""
OF_ANY_SIGN = {"add": "+", "sub": "-", "mul.lo": "*", "and": "&", "or": "|", "setp.eq": "=="}
OF_UNSIGNED = {"shr": ">>", "setp.ge": ">=", "setp.gt": ">", "setp.le": "<=", "setp.lt": "<"}


def access(name, word, operands):
    """Translates a load or store. Payload accesses have the `.cs` suffix; table reads do not."""
    registers, place = operands if name.startswith("ld") else operands[::-1]
    registers, place = re.findall(r"\w+", registers), place[1:-1]
    words = f"Words<{word}, {len(registers)}>"
    if name.startswith("st"):
        values = ", ".join(f"{word}({each})" for each in registers)
        return f"m.store({place}, {words}{{{{{values}}}}});"
    verb = "load" if ".cs" in name else "field"
    if ".param" in name:
        verb, place = "parameter", place.partition("+")[2] or 0
    taken = " ".join(f"{each} = w.at[{i}];" for i, each in enumerate(registers))
    return f"{{ auto w = m.template {verb}<{words}>({place}); {taken} }}"


def value_of(name, kind, sources):
    typed, unsigned = [f"u{kind[1:]}({each})" for each in sources], kind[0] in "ub"
    if sign := (OF_ANY_SIGN | (OF_UNSIGNED if unsigned else {})).get(name):
        return f" {sign} ".join(typed)
    if name == "mad.lo":
        return "{} * {} + {}".format(*typed)
    if name == "selp":
        return "{2} ? {0} : {1}".format(*sources)
    if unsigned and name == "mul.wide":
        return "u64({}) * {}".format(*typed)
    if unsigned and name in ("mov", "cvta.to.global", "cvt.u32", "cvt.u64"):
        return typed[0]
    if (name, kind) == ("bfi", "b32"):
        field, base, first, bits = sources
        mask = ((1 << int(bits)) - 1) << int(first) & 0xFFFFFFFF
        return f"({base} & ~{mask}u) | ({field} << {first} & {mask}u)"
    raise ValueError(f"the instruction {name}.{kind} is not known")


def statement(line, used):
    if declared := re.fullmatch(r"\.reg \.(\w+)\s+%(\w+)<(\d+)>;", line):
        kind, prefix, count = declared.groups()
        names = (f"{prefix}{n}{{}}" for n in range(int(count)) if f"{prefix}{n}" in used)
        return (
            f"[[maybe_unused]] {'bool' if kind == 'pred' else f'u{kind[1:]}'} {', '.join(names)};"
        )
    line = re.sub(r"[%$]", "", re.sub(r"%(\w+)\.x", r"\1_x", line))
    if line.endswith(":"):
        return f"{line};"
    guard, operation, rest = re.fullmatch(r"(?:@(!?\w+) )?([\w.]+)\s*(.*);", line).groups()
    operands = re.findall(r"\{[^}]*\}|\[[^]]*\]|[^,\s]+", rest)
    name, _, kind = operation.rpartition(".")
    if operation in ("bra", "bra.uni"):
        code = f"goto {operands[0]};"
    elif operation == "ret":
        code = "return;"
    elif name.startswith(("ld.", "st.")) and kind[0] == "u":
        code = access(name, kind, operands)
    else:
        code = f"{operands[0]} = {value_of(name, kind, operands[1:])};"
    return f"if ({guard}) {{ {code} }}" if guard else code


def translated():
    ptx = SOURCE.read_text().split('R"ptx(')[1].split(')ptx"')[0]
    body = ptx[ptx.index("{", ptx.index(".entry")) + 1 : ptx.rindex("}")]
    used = set(re.findall(r"%(\w+)", body))
    lines = [line for line in body.splitlines() if line and not line.startswith(".pragma")]
    return HEAD + "".join(f"{statement(line, used)}\n" for line in lines) + "}\n"


if __name__ == "__main__":
    TARGET.write_text(translated())
