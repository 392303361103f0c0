// How written kernels read columns: KV_ROWS neighbouring rows a thread (1, 2 or 4), in loads as wide as they allow.

// KV_ROWS numbers of BITS bits, from a row that is a multiple of KV_ROWS.
template <int BITS>
static __device__ __forceinline__ void kv_unpack(const u64* words, u32 row, u64* out) {
    const char* bytes = (const char*)words + row * BITS / 8;
    if (BITS == 64) {
#if KV_ROWS == 1u
        out[0] = __ldg((const u64*)bytes);
#else
#pragma unroll
        for (u32 i = 0; i < KV_ROWS; i += 2) {
            ulonglong2 a = __ldg((const ulonglong2*)(bytes + i * 8));
            out[i] = a.x;
            out[i + 1] = a.y;
        }
#endif
    } else if (BITS == 32) {
#if KV_ROWS == 4u
        uint4 a = __ldg((const uint4*)bytes);
        out[0] = a.x; out[1] = a.y; out[2] = a.z; out[3] = a.w;
#elif KV_ROWS == 2u
        uint2 a = __ldg((const uint2*)bytes);
        out[0] = a.x; out[1] = a.y;
#else
        out[0] = __ldg((const u32*)bytes);
#endif
    } else if (BITS == 0) {
        for (u32 i = 0; i < KV_ROWS; i++) out[i] = 0;
    } else {
        // At most 64 bits, within one word: narrow loads, and shifts that are known.
        u64 word;
        if (BITS * KV_ROWS == 64) word = __ldg((const u64*)bytes);
        else if (BITS * KV_ROWS == 32) word = __ldg((const u32*)bytes);
        else if (BITS * KV_ROWS == 16) word = __ldg((const unsigned short*)bytes);
        else word = __ldg(words + row * BITS / 64) >> (row * BITS % 64);
        for (u32 i = 0; i < KV_ROWS; i++) out[i] = (word >> (i * (BITS % 64))) & ((1ull << (BITS % 64)) - 1ull);
    }
}

// The bits of a bitmap from `row` on, at least KV_ROWS of them; `absent` for a chunk that has no such bitmap.
static __device__ __forceinline__ u32 kv_marks(u64 words, u32 row, u32 absent) {
    return words ? __ldg((const u32*)words + row / 32) >> (row % 32) : absent;
}
