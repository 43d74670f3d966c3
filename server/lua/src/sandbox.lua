-- The globals that scripts see: a selection of Lua's own, the libraries of Redis, and nothing that can be changed.
--
-- Lua 5.1 has no read-only tables. A script gets an empty table instead of the real one: reads pass through it, and
-- writes, which would reach an empty table, are errors.

local libraries, native = ...

local error, getmetatable, next, pairs, pcall, rawset, select, setmetatable, tostring, type, xpcall =
    error, getmetatable, next, pairs, pcall, rawset, select, setmetatable, tostring, type, xpcall

local READONLY = "Attempt to modify a readonly table"

-- The real table behind each empty one.
local behind = setmetatable({}, { __mode = "k" })

local function refuse()
    error(READONLY, 2)
end

local function readonly(real)
    local view = {}
    behind[view] = real
    return setmetatable(view, { __index = real, __newindex = refuse, __metatable = native.nothing })
end

behind[native.nothing] = {}
setmetatable(native.nothing, { __newindex = refuse, __metatable = native.nothing })

local globals = {
    _VERSION = _VERSION,
    assert = assert,
    collectgarbage = native.collectgarbage,
    error = error,
    gcinfo = gcinfo,
    getmetatable = getmetatable,
    ipairs = ipairs,
    load = native.load,
    loadstring = native.loadstring,
    rawequal = rawequal,
    rawget = rawget,
    select = select,
    tonumber = tonumber,
    tostring = tostring,
    type = type,
    unpack = native.guard("unpack", unpack, behind),
}

function globals.next(table, key)
    return next(behind[table] or table, key)
end

function globals.pairs(table)
    if type(table) ~= "table" then
        error("bad argument #1 to 'pairs' (table expected, got " .. (table == nil and "nil" or type(table)) .. ")", 2)
    end
    return next, behind[table] or table, nil
end

function globals.rawset(table, key, value)
    if behind[table] then
        error(READONLY, 0)
    end
    return rawset(table, key, value)
end

function globals.setmetatable(table, metatable)
    if behind[table] then
        error(READONLY, 0)
    end
    return setmetatable(table, metatable)
end

-- Scripts get a command's error as text. An interrupted script cannot catch the interrupt.
local function settle(ok, ...)
    if ok then
        return ok, ...
    end
    native.go_on()
    return ok, native.text((...))
end

function globals.pcall(f, ...)
    return settle(pcall(f, ...))
end

function globals.xpcall(f, handler)
    return settle(xpcall(f, function(problem)
        return handler(native.table(problem))
    end))
end

local resume = coroutine.resume
function coroutine.resume(...)
    return settle(resume(...))
end

table.insert = native.guard("insert", table.insert, behind)
for _, name in ipairs({ "find", "gfind", "gmatch", "gsub", "match" }) do
    string[name] = string[name] and native.guard(name, string[name], behind)
end

libraries.coroutine = coroutine
libraries.math = math
libraries.os = { clock = os.clock }
libraries.string = string
libraries.table = table
math.random, math.randomseed = native.random, native.randomseed
for name, library in pairs(libraries) do
    globals[name] = readonly(library)
end
-- Valkey's name for it.
globals.server = globals.redis
getmetatable("").__metatable = readonly({ __index = globals.string })

local complete = { __index = function(_, name)
    error("Script attempted to access nonexistent global variable '" .. tostring(name) .. "'", 2)
end }

-- Functions of libraries get their keys and arguments as parameters: `KEYS` and `ARGV` are for scripts alone.
local function_globals = {}
for name, value in pairs(globals) do
    function_globals[name] = value
end
setmetatable(function_globals, complete)
function_globals._G = readonly(function_globals)

setmetatable(globals, complete)
globals._G = readonly(globals)

-- The globals of a library while it is being loaded.
local registration = readonly(setmetatable(native.registration, complete))
local loading = setmetatable({ redis = registration, server = registration }, complete)

-- The globals of a library, and a function to be called when it is loaded.
local function library()
    local view = {}
    local shown = { __index = loading, __newindex = refuse, __metatable = native.nothing }
    behind[view] = function_globals
    return setmetatable(view, shown), function()
        shown.__index = function_globals
    end
end

-- Compiled scripts and functions, by number. Rust holds none of them, since it can refer to only about 8,000 Lua values
-- at once.
local scripts, functions = {}, {}

-- Runs a script with its keys and arguments.
local function run(number, keys, arguments)
    globals.KEYS, globals.ARGV = keys, arguments
    return scripts[number]()
end

-- Calls a function of a library.
local function call(number, keys, arguments)
    return functions[number](keys, arguments)
end

return globals._G, {
    run = run,
    call = call,
    failed = native.failed,
    library = library,
    scripts = scripts,
    functions = functions,
}
