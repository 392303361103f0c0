// A PTX interpreter: parses one kernel of a module, and runs a grid of it. Compiled after `instructions.h`.
//
// Lanes at the lowest instruction run first, and meet at shuffles, votes and barriers; it is a fault if some never
// arrive. Registers and shared memory start poisoned. Warps take turns forwards and backwards, so a missing barrier
// gives a wrong answer. A missing atomic goes unnoticed, because only one warp runs at a time.
namespace ptx {

// Register 0 stands for an absent operand.
enum Special { THREAD = 1, BLOCK, THREADS, BLOCKS, DYNAMIC_SHARED, SPECIALS };

struct Kernel {
    std::vector<Instruction> instructions;
    // The first value of each register.
    std::vector<u64> registers = std::vector<u64>(SPECIALS);
    u64 param_bytes = 0, shared_bytes = 0, local_bytes = 0;
};

static std::vector<string> split(const string& text, const char* separators) {
    std::vector<string> words;
    for (size_t at = 0; (at = text.find_first_not_of(separators, at)) != string::npos;) {
        size_t end = text.find_first_of(separators, at);
        words.push_back(text.substr(at, end - at));
        at = end;
    }
    return words;
}

static Type parse_type(const string& word) {
    if (word == "pred") return {1};
    if (word == "f64") return {64, false, true};
    int bits = std::atoi(word.c_str() + 1);
    bool is_integer = std::strchr("bus", word[0]) && (bits == 8 || bits == 16 || bits == 32 || bits == 64);
    return is_integer ? Type{bits, word[0] == 's'} : Type{};
}

class Parser {
    Kernel kernel;
    std::map<string, int> names = {
        {"%tid.x", THREAD}, {"%ctaid.x", BLOCK}, {"%ntid.x", THREADS}, {"%nctaid.x", BLOCKS}};
    // Declared registers; a numbered family appears as its prefix.
    std::map<string, int> declared, labels;
    std::vector<string> targets;

    int define(const string& name, u64 value) {
        kernel.registers.push_back(value);
        return names[name] = kernel.registers.size() - 1;
    }

    int operand(const string& word) {
        auto known = names.find(word);
        if (known != names.end()) return known->second;
        if (declared.count(word) || declared.count(word.substr(0, word.find_last_not_of("0123456789") + 1)))
            return define(word, 0x0101010101010101ull * POISON);
        char* end;
        bool is_float = word.rfind("0d", 0) == 0;
        u64 value = is_float ? std::strtoull(word.c_str() + 2, &end, 16) : std::strtoull(word.c_str(), &end, 0);
        if (*end && std::strcmp(end, "U")) fail("unknown operand " + word);
        return define(word, value);
    }

    // Places a variable, given as `.align 8 .b8 name[bytes]`, at the end of its state space.
    void variable(const string& text, u64& used) {
        std::vector<string> words = split(text, " \t\n[]");
        if (words.size() != 6 || words[3] != ".b8") fail("unknown declaration " + text);
        u64 alignment = std::atoi(words[2].c_str());
        used = (used + alignment - 1) / alignment * alignment;
        define(words[4], used);
        used += std::atoi(words[5].c_str());
    }

    void opcode(const string& word, string name, Instruction& i) {
        string key;
        for (const string& part : split(word, ".")) {
            Type type = parse_type(part);
            if (type.bits) {
                i.result = i.type;
                i.type = type;
                name += type.is_float ? ".f" : ".i";
            } else if (part == "global") i.space = FIRST_ALLOCATION;
            else if (part == "shared") i.space = SHARED;
            else if (part == "local") i.space = LOCAL;
            else if (part == "param") i.space = PARAM;
            else if (part == "v2" || part == "v4") i.width = part[1] - '0';
            else key += key.empty() ? part : "." + part;
        }
        for (const Definition& definition : DEFINITIONS) {
            if (key + name != definition.name) continue;
            i.execute = definition.execute;
            i.flow = definition.flow;
            return;
        }
        fail("unknown instruction " + word);
    }

    void instruction(const string& text) {
        Instruction i;
        i.text = text;
        std::vector<string> words = split(text, " \t\n,{}");
        size_t at = 0;
        if (words[0][0] == '@') {
            i.is_negated = words[0][1] == '!';
            i.guard = operand(words[at++].substr(1 + i.is_negated));
        }
        bool is_vector_move = words[at].rfind("mov.", 0) == 0 && text.find('{') != string::npos;
        opcode(words[at++], !is_vector_move ? "" : text.find('{') < text.find(',') ? ".unpack" : ".pack", i);
        targets.push_back(i.flow == BRANCH ? words[at++] : "");
        if (words.size() - at > (is_vector_move ? 3 : 6)) fail("unknown instruction " + text);
        for (; at < words.size(); at++) {
            std::vector<string> parts = split(words[at], "[]+|");
            i.operands[i.operand_count++] = operand(parts[0]);
            if (parts.size() > 1 && words[at][0] == '[') i.offset = std::atoll(parts[1].c_str());
            else if (parts.size() > 1) i.second = operand(parts[1]);
        }
        kernel.instructions.push_back(i);
    }

    void statement(string text) {
        for (;;) {
            // Scopes only hold temporary registers, which may share their names.
            text.erase(0, text.find_first_not_of(" \t\n{}"));
            size_t colon = text.find(':');
            if (colon == string::npos) break;
            labels[text.substr(0, colon)] = kernel.instructions.size();
            text.erase(0, colon + 1);
        }
        if (text.empty() || text.rfind(".pragma", 0) == 0) return;
        if (text.rfind(".local", 0) == 0) return variable(text, kernel.local_bytes);
        if (text.rfind(".shared", 0) == 0) return variable(text, kernel.shared_bytes);
        if (text.rfind(".reg", 0) != 0) return instruction(text);
        std::vector<string> words = split(text, " \t,");
        for (size_t at = 2; at < words.size(); at++) declared[words[at].substr(0, words[at].find('<'))];
    }

public:
    Kernel parse(const string& module, const string& name) {
        string text;
        for (const string& line : split(module, "\n")) {
            text += line.substr(0, line.find("//")) + "\n";
            if (line.rfind(".extern .shared", 0) == 0) names[split(line, " \t[];").back()] = DYNAMIC_SHARED;
        }
        size_t entry = text.find(".entry " + name + "(");
        if (entry == string::npos) fail("no kernel " + name);
        size_t open = text.find('(', entry) + 1;
        string param = text.substr(open, text.find(')', open) - open);
        if (param.find(".param") != string::npos) variable(param, kernel.param_bytes);
        size_t begin = text.find('{', open), end = begin + 1;
        for (int depth = 1; depth > 0; end++) depth += (text.at(end) == '{') - (text.at(end) == '}');
        for (const string& part : split(text.substr(begin, end - begin), ";")) statement(part);
        for (size_t at = 0; at < targets.size(); at++) {
            if (targets[at].empty()) continue;
            if (!labels.count(targets[at])) fail("unknown label " + targets[at]);
            kernel.instructions[at].target = labels[targets[at]];
        }
        kernel.shared_bytes = kernel.registers[DYNAMIC_SHARED] = (kernel.shared_bytes + 15) / 16 * 16;
        return kernel;
    }
};

const u32 EXITED = ~0u;

// Runs a warp from `start` until it has exited or waits at a barrier. Returns where it goes on, or `EXITED`.
static u32 run_warp(const Kernel& kernel, Warp& w, u32 start) {
    u32 places[32], runnable = ALL_LANES, waiting = 0;
    for (u32& place : places) place = start;
    auto move = [&](u32 lanes, u32 to) { for (; lanes; lanes &= lanes - 1) places[__builtin_ctz(lanes)] = to; };
    while (runnable) {
        // The lanes at the lowest place run until they reach the next place that has lanes.
        u32 at = EXITED, next = EXITED, lanes = 0;
        for (u32 lane = 0; lane < 32; lane++)
            if (runnable >> lane & 1) at = std::min(at, places[lane]);
        for (u32 lane = 0; lane < 32; lane++) {
            if (places[lane] == at) lanes |= 1u << lane;
            else if (runnable >> lane & 1) next = std::min(next, places[lane]);
        }
        runnable |= lanes;
        waiting &= ~lanes;
        while (at < next && lanes) {
            if (at >= kernel.instructions.size()) fail("the kernel ends without `ret`");
            const Instruction& i = kernel.instructions[at++];
            w.active = lanes;
            if (i.guard) LANES if ((w.registers[i.guard][lane] & 1) == i.is_negated) w.active ^= 1u << lane;
            if (!w.active) continue;
            if (i.flow == BRANCH && w.active == lanes) {
                at = i.target;
            } else if (i.flow == BRANCH || i.flow == EXIT) {
                move(w.active, i.flow == BRANCH ? i.target : EXITED);
                if (i.flow == EXIT) runnable &= ~w.active;
                lanes &= ~w.active;
                break;
            } else if (i.flow != NEXT && w.active != ALL_LANES) {
                move(w.active, at - 1);
                waiting |= w.active;
                runnable &= ~w.active;
                lanes &= ~w.active;
                // The last lanes may come from further down, while the others already wait here.
                if (waiting == ALL_LANES && std::count(places, places + 32, at - 1) == 32) runnable = ALL_LANES;
            } else if (i.flow == BLOCK_SYNC) {
                return at;
            } else try {
                if (i.flow == WARP_SYNC && (u32)w.registers[i.operands[i.operand_count - 1]][0] != ALL_LANES)
                    fail("unknown instruction: only whole warps exchange values");
                i.execute(w, i);
            } catch (const string& what) {
                fail(what + ", at `" + i.text + "`");
            }
        }
        move(lanes, at);
    }
    if (!waiting) return EXITED;
    const Instruction& barrier = kernel.instructions[places[__builtin_ctz(waiting)]];
    fail("divergent barrier: some lanes never reach `" + barrier.text + "`");
}

// Mirrors `Launch` in `mod.rs`.
struct Launch {
    u64 blocks, threads, dynamic_shared_bytes;
    Allocation param;
    const Allocation* allocations;
    u64 allocation_count;
};

static void run(const Kernel& kernel, const Launch& launch, Counters& counters) {
    if (!launch.blocks || !launch.threads || launch.threads % 32) fail("a launch needs blocks of whole warps");
    if (launch.param.bytes != kernel.param_bytes) fail("the parameter has the wrong size");
    u64 count = launch.threads / 32, size = kernel.registers.size();
    u64 shared_bytes = kernel.shared_bytes + launch.dynamic_shared_bytes;
    if (shared_bytes > 48 << 10) fail("more than 48 KiB of shared memory");
    // One byte more, because a null pointer means freed memory.
    string shared(shared_bytes + 1, 0), local(kernel.local_bytes * launch.threads + 1, POISON);
    std::vector<u64> registers(count * size * 32);
    for (u64 at = 0; at < count * size; at++) std::fill_n(&registers[at * 32], 32, kernel.registers[at % size]);
    for (u64 block = 0; block < launch.blocks; block++) {
        std::memset(&shared[0], POISON, shared_bytes);
        u32 start = 0;
        for (bool is_backwards = block % 2; start != EXITED; is_backwards = !is_backwards) {
            u32 stop = 0;
            for (u64 turn = 0; turn < count; turn++) {
                u64 index = is_backwards ? count - 1 - turn : turn;
                Warp w = {(u64(*)[32])&registers[index * size * 32], ALL_LANES, launch.allocations,
                          launch.allocation_count, launch.param, {&shared[0], shared_bytes},
                          {&local[index * 32 * kernel.local_bytes], kernel.local_bytes}, &counters};
                LANES {
                    w.registers[THREAD][lane] = index * 32 + lane;
                    w.registers[BLOCK][lane] = block;
                    w.registers[THREADS][lane] = launch.threads;
                    w.registers[BLOCKS][lane] = launch.blocks;
                }
                u32 reached = run_warp(kernel, w, start);
                if (turn > 0 && reached != stop) fail("divergent barrier: the warps stop at different places");
                stop = reached;
            }
            start = stop;
        }
    }
}
}  // namespace ptx

// Runs a kernel without a driver. Returns null, or the fault, which is valid until the thread's next call.
extern "C" const char* kv_run(const char* module, const char* name, const ptx::Launch* launch) {
    static thread_local char fault[512];
    try {
        ptx::Counters counters = {};
        ptx::run(ptx::Parser().parse(module, name), *launch, counters);
        return nullptr;
    } catch (const std::string& what) {
        std::snprintf(fault, sizeof fault, "%s", what.c_str());
        return fault;
    }
}
