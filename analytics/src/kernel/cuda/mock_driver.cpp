// A mock libcuda and libnvrtc for `driver_tests.rs`, compiled after `emulate.h` and the embedded kernels.
//
// It exports only functions of CUDA 12.0 and applies NVIDIA's rules for loading PTX and cubins. Uploads must come from
// pinned memory and are deferred until something waits for them. Embedded kernels run; generated ones fault.
#include <deque>

typedef int Result;
enum { OK, INVALID_VALUE, NO_BINARY = 209, INVALID_PTX = 218, PTX_VERSION = 222, LAUNCH_FAILED = 719 };

// Versions are 10 * major + minor.
static int setting(const char* name) { return std::atoi(std::getenv(name)); }
#define DRIVER setting("MOCK_DRIVER")
#define CAPABILITY setting("MOCK_CAPABILITY")
#define NVRTC setting("MOCK_NVRTC")

struct Copy { void* to; const void* from; size_t bytes; };
static std::deque<Copy> copies;
static size_t copies_done, pinned_count, stream_count;
static char *pinned[2], *pinned_end[2];
static Result sticky;
static void *context, *copy_stream;
static void (*kernel)(kv_call);
static kv_call call;

static Result copy_until(size_t end) {
    for (; copies_done < end; copies_done++, copies.pop_front())
        std::memcpy(copies.front().to, copies.front().from, copies.front().bytes);
    return sticky;
}
static size_t copies_issued() { return copies_done + copies.size(); }

template <typename T, typename U>
static Result set(T* at, U value) { *at = (T)value; return sticky; }

extern "C" {
Result cuDriverGetVersion(int* out) { return set(out, DRIVER / 10 * 1000 + DRIVER % 10 * 10); }
Result cuInit(unsigned) { if (DRIVER < 120) std::abort(); return OK; }
Result cuGetErrorName(Result error, const char** out) {
    static char name[32];
    std::snprintf(name, sizeof name, "MOCK_ERROR_%d", error);
    *out = name;
    return OK;
}
Result cuDeviceGetCount(int* out) { return set(out, 1); }
Result cuDeviceGet(int* out, int) { return set(out, 0); }
Result cuDeviceGetName(char* out, int size, int) { std::snprintf(out, size, "mock"); return OK; }
// 75 and 76 are the compute capability, 39 the threads of a multiprocessor.
Result cuDeviceGetAttribute(int* out, int which, int) {
    return set(out, which == 75 ? CAPABILITY / 10 : which == 76 ? CAPABILITY % 10 : which == 39 ? 1024 : 1);
}
Result cuDevicePrimaryCtxRetain(void** out, int) { return set(out, &context); }
Result cuDevicePrimaryCtxRelease_v2(int) { return OK; }
Result cuDevicePrimaryCtxSetFlags_v2(int, unsigned) { return OK; }
Result cuCtxGetCurrent(void** out) { *out = context; return OK; }
Result cuCtxSetCurrent(void* current) { context = current; return OK; }
Result cuCtxSynchronize() { return copy_until(copies_issued()); }

Result cuStreamCreate(void** out, unsigned) { return set(out, 16 * ++stream_count); }
Result cuStreamDestroy_v2(void*) { return OK; }
Result cuStreamSynchronize(void* stream) { return copy_until(stream == copy_stream ? copies_issued() : 0); }
Result cuStreamWaitEvent(void*, size_t* event, unsigned) { return copy_until(*event); }
Result cuEventCreate(size_t** out, unsigned) { return set(out, new size_t(0)); }
Result cuEventDestroy_v2(size_t* event) { delete event; return OK; }
Result cuEventRecord(size_t* event, void* stream) { return set(event, stream == copy_stream ? copies_issued() : 0); }
Result cuEventSynchronize(size_t* event) { return copy_until(*event); }
Result cuEventElapsedTime(float* out, void*, void*) { return set(out, 1); }

Result cuMemGetInfo_v2(size_t* free, size_t* total) { return set(free, *total = 1 << 30); }
Result cuMemAllocAsync(void** out, size_t bytes, void*) { return set(out, std::malloc(bytes)); }
Result cuMemFreeAsync(void* at, void*) { copy_until(copies_issued()); std::free(at); return sticky; }
Result cuMemHostAlloc(void** out, size_t bytes, unsigned) {
    size_t slot = pinned_count++ % 2;
    pinned_end[slot] = (pinned[slot] = (char*)std::malloc(bytes)) + bytes;
    return set(out, pinned[slot]);
}
Result cuMemFreeHost(void* at) { std::free(at); return OK; }
Result cuMemcpyHtoDAsync_v2(void* to, const char* from, size_t bytes, void* stream) {
    copy_stream = stream;
    auto is_in = [&](int slot) { return from >= pinned[slot] && from + bytes <= pinned_end[slot]; };
    if (!is_in(0) && !is_in(1)) return INVALID_VALUE;
    copies.push_back({to, from, bytes});
    return sticky;
}
Result cuMemcpyDtoHAsync_v2(void* to, const void* from, size_t bytes, void*) {
    std::memcpy(to, from, bytes);
    return sticky;
}

// A cubin needs its own architecture and a driver of its major version. PTX needs a driver that knows its version
// (PTX 8.x came with CUDA 12.x) and a device at least as new as its target.
Result cuModuleLoadData(void** out, const char* image) {
    int version, minor, arch;
    if (std::sscanf(image, "cubin %d sm_%d", &version, &arch) == 2)
        return version / 10 > DRIVER / 10 || arch != CAPABILITY ? NO_BINARY : set(out, 16);
    if (std::sscanf(std::strstr(image, ".version"), ".version %d.%d .target sm_%d", &version, &minor, &arch) != 3)
        return INVALID_PTX;
    return (version + 4) * 10 + minor > DRIVER ? PTX_VERSION : arch > CAPABILITY ? INVALID_PTX : set(out, 16);
}
Result cuModuleUnload(void*) { return OK; }
Result cuModuleGetFunction(void** out, void*, const char* name) {
    return set(out, std::strcmp(name, "interpret") ? (void*)16 : (void*)interpret);
}
Result cuOccupancyMaxActiveBlocksPerMultiprocessorWithFlags(int* out, void*, int, size_t, int) { return set(out, 2); }
Result cuLaunchKernel(void* function, unsigned blocks, unsigned, unsigned, unsigned threads, unsigned, unsigned,
                      unsigned, void*, kv_call** arguments, void**) {
    // As on a device, a fault is reported by the calls that follow the launch.
    if (function == (void*)16) return sticky = LAUNCH_FAILED, OK;
    kernel = (void (*)(kv_call))function;
    call = *arguments[0];
    emu::launch(blocks, threads, [] { kernel(call); });
    return OK;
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
