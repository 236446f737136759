"""A Lua 5.1 sandbox with Redis' scripting API. Only the worker process in `frontends.redis.atomic` imports it.

Each script gets a new Lua state. The sandbox covers these known flaws from outside the interpreter:

- `unpack` overflows on a huge range (CVE-2025-46817). The range is checked first.
- A pattern with very many quantifiers overflows the C stack. More than 10,000 of `?*+-` are a script error.
- A vararg function with many named parameters overflows Lua's stack (CVE-2014-5461). Such a function is rewritten
  before it runs.
- The parser uses a freed chunk name (CVE-2025-49844), and crafted bytecode is unsafe. Scripts cannot load code, and
  bytecode is refused.
- The lexer overflows on a huge long-string delimiter (CVE-2025-46819). A script has at most 1 MiB.
- Finalizers use freed memory when the state closes (CVE-2024-46981). Scripts cannot create finalizers.
- A script leaves code behind for another user (CVE-2022-24735, CVE-2025-46818). No state is shared.
- Line breaks in an error forge a reply (CVE-2025-67733). They become spaces.
- Overflows in `cjson`, `cmsgpack`, `struct` and `bit` (such as CVE-2022-24834 and CVE-2024-31449). `cjson` is written
  in Python and Lua, and the others are absent.

It cannot interrupt a slow C function: the kernel ends the worker after 1 s of CPU time.
"""
