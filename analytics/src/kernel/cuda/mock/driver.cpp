// A mock libcuda that runs PTX in the interpreter, and a mock libnvrtc. Compiled after `interpreter.h`.
//
// It exports only functions of CUDA 12.0 and applies NVIDIA's rules for loading PTX and cubins. Streams run in the
// order that is worst for the caller: copies and launches when something waits for them, frees at once. A fault, or a
// call while the process exits, prints its cause and aborts. One thread may use it at a time.
//
//   MOCK_DRIVER, MOCK_CAPABILITY, MOCK_NVRTC   versions, as 10 * major + minor
//   MOCK_MEMORY_MIB, MOCK_SHARED_KIB           device memory, and the shared memory of a multiprocessor
//   MOCK_INIT_FAILURES                         calls of cuInit that fail first
#include <unistd.h>

using ptx::u64;
typedef int Result;
enum { OK, INVALID_VALUE, OUT_OF_MEMORY, NO_BINARY = 209, INVALID_PTX = 218, PTX_VERSION = 222, LAUNCH_FAILED = 719,
       UNKNOWN = 999 };

static int setting(const char* name, int otherwise) {
    const char* text = std::getenv(name);
    return text ? std::atoi(text) : otherwise;
}
#define DRIVER setting("MOCK_DRIVER", 120)
#define CAPABILITY setting("MOCK_CAPABILITY", 75)
#define NVRTC setting("MOCK_NVRTC", 120)
#define MEMORY ((u64)setting("MOCK_MEMORY_MIB", 64) << 20)
#define SHARED_MEMORY (setting("MOCK_SHARED_KIB", 64) << 10)

// Mirrors `Counters` in `driver_tests.rs`.
static struct {
    ptx::Counters kernels;
    u64 contexts, synchronizations, pool_growths, pool_bytes, last_blocks, last_shared_bytes, launches;
} counters;

// Work that is run once.
struct Task { virtual void run() = 0; virtual ~Task() {} };
struct Stream { std::vector<Task*> tasks; size_t done = 0; };
struct Event { Stream* stream; size_t position; bool is_blocking; };
struct Module { std::string text; std::vector<ptx::Kernel*> kernels; };

static std::vector<Stream*> streams;
static std::vector<ptx::Allocation> allocations;
static std::map<const char*, size_t> pinned;
static u64 used_bytes, release_threshold;
static Result sticky;
static bool is_corrupting;
static void* context;
static volatile bool is_exiting;
static struct ExitWatch { ~ExitWatch() { is_exiting = true; if (counters.contexts) usleep(50000); } } exit_watch;

[[noreturn]] static void die(const std::string& what) {
    std::fprintf(stderr, "mock driver: %s\n", what.c_str());
    std::abort();
}

static Result status() {
    if (is_exiting) die("called while the process exits");
    return sticky;
}

template <typename T, typename U>
static Result set(T* at, U value) { *at = (T)value; return status(); }

template <typename Work>
static Result enqueue(Stream* stream, Work work) {
    struct Queued : Task { Work work; Queued(Work work) : work(work) {} void run() override { work(); } };
    stream->tasks.push_back(new Queued(work));
    return status();
}

static Result run_until(Event event) {
    while (event.stream && event.stream->done < event.position) {
        Task* task = event.stream->tasks[event.stream->done++];
        try { task->run(); } catch (const std::string& what) { die(what); }
        delete task;
    }
    return status();
}

static Event end_of(Stream* stream) { return {stream, stream->tasks.size()}; }

// The host waits, and the pool releases what exceeds its threshold.
static Result synchronize(Event event) {
    counters.synchronizations++;
    run_until(event);
    return set(&counters.pool_bytes, std::max(used_bytes, std::min(counters.pool_bytes, release_threshold)));
}

static char* at(u64 address, u64 bytes) { return ptx::global(allocations.data(), allocations.size(), address, bytes); }

extern "C" {
const void* kv_counters() { return &counters; }
// From now on, one bit in every second word of a download is wrong.
void kv_corrupt_downloads() { is_corrupting = true; }

Result cuDriverGetVersion(int* out) { return set(out, DRIVER / 10 * 1000 + DRIVER % 10 * 10); }
Result cuInit(unsigned) {
    static int calls;
    if (DRIVER < 120) die("cuInit of a driver that is too old");
    return calls++ < setting("MOCK_INIT_FAILURES", 0) ? UNKNOWN : status();
}
Result cuGetErrorName(Result error, const char** out) {
    static char name[32];
    std::snprintf(name, sizeof name, "MOCK_ERROR_%d", error);
    *out = name;
    return OK;
}
Result cuDeviceGetCount(int* out) { return set(out, 1); }
Result cuDeviceGet(int* out, int) { return set(out, 0); }
Result cuDeviceGetName(char* out, int size, int) { std::snprintf(out, size, "mock"); return status(); }
Result cuDeviceGetAttribute(int* out, int which, int) {
    switch (which) {
        case 16: return set(out, 2);  // multiprocessors
        case 36: return set(out, 5000000);  // memory clock, kHz
        case 37: return set(out, 256);  // memory bus, bits
        case 39: return set(out, 1024);  // threads of a multiprocessor
        case 75: return set(out, CAPABILITY / 10);
        case 76: return set(out, CAPABILITY % 10);
        case 81: return set(out, SHARED_MEMORY);
        case 115: return set(out, 1);  // has memory pools
        default: die("unknown attribute " + std::to_string(which));
    }
}
Result cuDevicePrimaryCtxRetain(void** out, int) { counters.contexts++; return set(out, &context); }
// Slow, as in a real driver, so that a caller that does not wait for it is found out.
Result cuDevicePrimaryCtxRelease_v2(int) { usleep(20000); counters.contexts--; return status(); }
Result cuDevicePrimaryCtxSetFlags_v2(int, unsigned) { return status(); }
Result cuCtxGetCurrent(void** out) { return set(out, context); }
Result cuCtxSetCurrent(void* current) { return set(&context, current); }
Result cuCtxSynchronize() {
    for (Stream* stream : streams) run_until(end_of(stream));
    return synchronize({});
}

Result cuStreamCreate(Stream** out, unsigned) { streams.push_back(new Stream); return set(out, streams.back()); }
Result cuStreamDestroy_v2(Stream* stream) { return run_until(end_of(stream)); }
Result cuStreamSynchronize(Stream* stream) { return synchronize(end_of(stream)); }
Result cuStreamWaitEvent(Stream* stream, Event* event, unsigned) {
    return enqueue(stream, [recorded = *event] { run_until(recorded); });
}
Result cuEventCreate(Event** out, unsigned flags) { return set(out, new Event{nullptr, 0, (flags & 1) != 0}); }
Result cuEventDestroy_v2(Event* event) { delete event; return status(); }
Result cuEventRecord(Event* event, Stream* stream) {
    return set(event, Event{stream, stream->tasks.size(), event->is_blocking});
}
Result cuEventSynchronize(Event* event) {
    if (!event->is_blocking) die("the host spins on an event without CU_EVENT_BLOCKING_SYNC");
    return event->stream ? synchronize(*event) : status();
}
Result cuEventElapsedTime(float* out, void*, void*) { return set(out, 1); }

Result cuMemGetInfo_v2(size_t* free, size_t* total) { return set(free, (*total = MEMORY) - counters.pool_bytes); }
Result cuDeviceGetDefaultMemPool(void** out, int) { return set(out, &used_bytes); }
Result cuMemPoolSetAttribute(void*, int which, u64* value) {
    return which == 4 ? set(&release_threshold, *value) : INVALID_VALUE;
}
Result cuMemPoolGetAttribute(void*, int which, u64* out) {
    return which == 5 ? set(out, counters.pool_bytes) : which == 7 ? set(out, used_bytes) : INVALID_VALUE;
}
Result cuMemAllocAsync(u64* out, size_t bytes, Stream*) {
    if (used_bytes + bytes > MEMORY) return OUT_OF_MEMORY;
    used_bytes += bytes;
    counters.pool_growths += used_bytes > counters.pool_bytes;
    counters.pool_bytes = std::max(counters.pool_bytes, used_bytes);
    allocations.push_back({(char*)std::memset(std::malloc(bytes), ptx::POISON, bytes), bytes});
    return set(out, (ptx::FIRST_ALLOCATION + allocations.size() - 1) << ptx::OFFSET_BITS);
}
Result cuMemFreeAsync(u64 address, Stream* stream) {
    enqueue(stream, [=] {
        std::free(at(address, 0));
        ptx::Allocation& freed = allocations[(address >> ptx::OFFSET_BITS) - ptx::FIRST_ALLOCATION];
        freed.data = nullptr;
        used_bytes -= freed.bytes;
    });
    return run_until(end_of(stream));
}
Result cuMemHostAlloc(char** out, size_t bytes, unsigned) {
    pinned[*out = (char*)std::malloc(bytes)] = bytes;
    return status();
}
Result cuMemFreeHost(char* memory) { pinned.erase(memory); std::free(memory); return status(); }
Result cuMemcpyHtoDAsync_v2(u64 to, const char* from, size_t bytes, Stream* stream) {
    return enqueue(stream, [=] {
        auto buffer = pinned.upper_bound(from);
        if (buffer == pinned.begin() || (--buffer, from + bytes > buffer->first + buffer->second))
            die("an upload from memory that is not pinned, or is freed");
        std::memcpy(at(to, bytes), from, bytes);
    });
}
Result cuMemcpyDtoHAsync_v2(void* to, u64 from, size_t bytes, Stream* stream) {
    return enqueue(stream, [=] {
        std::memcpy(to, at(from, bytes), bytes);
        for (size_t word = 0; is_corrupting && word < bytes / 8; word += 2) ((u64*)to)[word] ^= 1ull << 50;
    });
}
Result cuMemcpyDtoDAsync_v2(u64 to, u64 from, size_t bytes, Stream* stream) {
    return enqueue(stream, [=] { std::memcpy(at(to, bytes), at(from, bytes), bytes); });
}
Result cuMemsetD8Async(u64 to, unsigned char value, size_t bytes, Stream* stream) {
    return enqueue(stream, [=] { std::memset(at(to, bytes), value, bytes); });
}

// A cubin needs its own architecture and a driver of its major version. PTX needs a driver that knows its version
// (PTX 8.x came with CUDA 12.x) and a device at least as new as its target. Real machine code is refused, so that the
// caller falls back to PTX.
Result cuModuleLoadData(Module** out, const char* image) {
    int version, minor, arch;
    if (std::strncmp(image, "\177ELF", 4) == 0) return NO_BINARY;
    if (std::sscanf(image, "cubin %d sm_%d", &version, &arch) == 2)
        return version / 10 > DRIVER / 10 || arch != CAPABILITY ? NO_BINARY : set(out, new Module{image});
    const char* header = std::strstr(image, ".version");
    if (!header || std::sscanf(header, ".version %d.%d .target sm_%d", &version, &minor, &arch) != 3)
        return INVALID_PTX;
    if ((version + 4) * 10 + minor > DRIVER) return PTX_VERSION;
    return arch > CAPABILITY ? INVALID_PTX : set(out, new Module{image});
}
// Its kernels lose their code, so a launch that is still queued faults.
Result cuModuleUnload(Module* module) {
    for (ptx::Kernel* kernel : module->kernels) kernel->instructions = {};
    delete module;
    return status();
}
// What the mock NVRTC compiles has no code.
Result cuModuleGetFunction(ptx::Kernel** out, Module* module, const char* name) {
    bool has_code = module->text.find(".entry") != std::string::npos;
    try {
        module->kernels.push_back(new ptx::Kernel(has_code ? ptx::Parser().parse(module->text, name) : ptx::Kernel()));
    } catch (const std::string& what) { die(what); }
    return set(out, module->kernels.back());
}
// As if registers allowed three blocks.
Result cuOccupancyMaxActiveBlocksPerMultiprocessorWithFlags(int* out, ptx::Kernel* kernel, int, size_t shared, int) {
    return set(out, std::min<u64>(3, SHARED_MEMORY / (kernel->shared_bytes + shared + 1024)));
}
Result cuLaunchKernel(ptx::Kernel* kernel, unsigned blocks, unsigned, unsigned, unsigned threads, unsigned, unsigned,
                      unsigned shared, Stream* stream, char** arguments, void**) {
    // As on a device, a fault is reported by the calls that follow the launch.
    if (kernel->instructions.empty()) return enqueue(stream, [] { sticky = LAUNCH_FAILED; });
    counters.launches++;
    counters.last_blocks = blocks;
    counters.last_shared_bytes = shared;
    return enqueue(stream, [=, param = std::string(arguments[0], kernel->param_bytes)]() mutable {
        ptx::run(*kernel, {blocks, threads, shared, {&param[0], param.size()}, allocations.data(), allocations.size()},
                 counters.kernels);
    });
}

Result nvrtcVersion(int* major, int* minor) { *major = NVRTC / 10; *minor = NVRTC % 10; return OK; }
Result nvrtcCreateProgram(char** out, const char*, const char*, int, void*, void*) { *out = new char[64](); return OK; }
Result nvrtcDestroyProgram(char** program) { delete[] *program; return OK; }
Result nvrtcCompileProgram(char* program, int count, const char** options) {
    int arch;
    while (count--) {
        // Architectures from 10.0 on came with CUDA 12.8.
        if (std::sscanf(options[count], "--gpu-architecture=sm_%d", &arch) == 1 && (arch < 100 || NVRTC >= 128))
            return std::snprintf(program, 64, "cubin %d sm_%d", NVRTC, arch), OK;
        if (std::sscanf(options[count], "--gpu-architecture=compute_%d", &arch) == 1)
            return std::snprintf(program, 64, ".version %d.%d .target sm_%d", NVRTC / 10 - 4, NVRTC % 10, arch), OK;
    }
    return 5;
}
Result nvrtcGetCUBINSize(char*, size_t* out) { *out = 64; return OK; }
Result nvrtcGetCUBIN(char* program, char* out) { std::memcpy(out, program, 64); return OK; }
Result nvrtcGetPTXSize(char* program, size_t* out) { return nvrtcGetCUBINSize(program, out); }
Result nvrtcGetPTX(char* program, char* out) { return nvrtcGetCUBIN(program, out); }
Result nvrtcGetProgramLogSize(char*, size_t* out) { *out = 1; return OK; }
Result nvrtcGetProgramLog(char*, char* out) { *out = 0; return OK; }
}
