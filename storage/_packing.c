/* The pieces of a block, encoded in one go without the interpreter.
 *
 * What block.py does piece by piece takes the interpreter's lock two times for each 64 KiB, and a serving loop that is
 * busy with large requests holds it for most of the time: the codec threads waited longer than they worked.
 *
 * liblz4 and libxxhash are there wherever apt and systemd are; their few functions have kept their form for years.
 */

#define PY_SSIZE_T_CLEAN
#include <Python.h>

#include <stdbool.h>
#include <stdint.h>
#include <string.h>

#if __BYTE_ORDER__ != __ORDER_LITTLE_ENDIAN__
#error "tables are written as they lie in memory"
#endif

#define LZ4_FLAG (UINT32_C(1) << 31)
#define ENTRY_BYTES (sizeof(uint32_t) + sizeof(uint64_t))
#define STREAMED_BYTES_MIN 32768 /* less has too few long matches */
#define STREAM_BYTES 20480       /* LZ4_stream_t has 16,416 */

int LZ4_decompress_safe(const char *source, char *target, int length, int capacity);
int LZ4_compress_default(const char *source, char *target, int length, int capacity);
void *LZ4_initStream(void *memory, size_t size);
int LZ4_compress_fast_continue(void *stream, const char *source, char *target, int length, int capacity, int acceleration);
uint64_t XXH3_64bits_withSeed(const void *data, size_t length, uint64_t seed);

/* Return the compressed length, 0 where it does not fit. The first block of a stream is a block like any other, but lz4
 * looks for five equal bytes there instead of four: fewer, longer matches, which are found and unpacked sooner. */
static int compress(const char *piece, char *target, int length, int capacity)
{
    uint64_t memory[STREAM_BYTES / sizeof(uint64_t)];
    void *stream = length >= STREAMED_BYTES_MIN ? LZ4_initStream(memory, sizeof memory) : NULL;

    if (!stream)
        return LZ4_compress_default(piece, target, length, capacity);
    return LZ4_compress_fast_continue(stream, piece, target, length, capacity, 1);
}

/* Write the piece and its entry of the table; return its stored length. It is raw unless lz4 saves a sixteenth. */
static size_t put(const char *piece, size_t length, uint64_t index, char *entry, char *target)
{
    size_t saved = length / 16 > 1 ? length / 16 : 1;
    size_t stored = (size_t)compress(piece, target, (int)length, (int)(length - saved));
    uint32_t field = (uint32_t)stored | LZ4_FLAG;
    uint64_t checksum;

    if (!stored) {
        memcpy(target, piece, length);
        field = (uint32_t)(stored = length);
    }
    checksum = XXH3_64bits_withSeed(target, stored, index);
    memcpy(entry, &field, sizeof field);
    memcpy(entry + sizeof field, &checksum, sizeof checksum);
    return stored;
}

/* Write the checksums of the pages in these bytes, the first one with this seed. */
static void sum_pages(const char *pages, size_t length, size_t page_bytes, uint64_t seed, char *target)
{
    for (size_t at = 0; at < length; at += page_bytes, target += sizeof(uint64_t)) {
        uint64_t checksum = XXH3_64bits_withSeed(pages + at, Py_MIN(length - at, page_bytes), seed++);
        memcpy(target, &checksum, sizeof checksum);
    }
}

static PyObject *pack(PyObject *module, PyObject *arguments)
{
    Py_buffer plain, head, salt;
    Py_ssize_t piece_bytes, page_bytes;
    unsigned long long seed;
    PyObject *frame = NULL;

    (void)module;
    if (!PyArg_ParseTuple(arguments, "y*y*y*nnK", &plain, &head, &salt, &piece_bytes, &page_bytes, &seed))
        return NULL;
    size_t length = (size_t)plain.len, step = (size_t)piece_bytes, page = (size_t)page_bytes;
    if (!length || piece_bytes <= 0 || piece_bytes > INT32_MAX || page_bytes < 0 || (page && step % page)) {
        PyErr_SetString(PyExc_ValueError, "nothing to pack, or into impossible pieces");
        goto done;
    }
    size_t count = (length - 1) / step + 1;
    size_t start = (size_t)head.len + sizeof(uint64_t), end = start + count * ENTRY_BYTES;
    size_t raw_end = end + length, sums_bytes = page ? ((length - 1) / page + 1) * sizeof(uint64_t) : 0;
    char *salted = PyMem_Malloc((size_t)salt.len + count * ENTRY_BYTES);
    frame = PyBytes_FromStringAndSize(NULL, (Py_ssize_t)(raw_end + sums_bytes + sizeof(uint64_t)));
    if (!salted || !frame) {
        Py_CLEAR(frame);
        PyErr_NoMemory();
    } else {
        char *target = PyBytes_AS_STRING(frame);
        uint64_t checksum;
        Py_BEGIN_ALLOW_THREADS
        for (size_t index = 0; index < count; index++) {
            size_t at = index * step, here = Py_MIN(length - at, step);
            const char *piece = (const char *)plain.buf + at;
            end += put(piece, here, index, target + start + index * ENTRY_BYTES, target + end);
            if (page && raw_end - end == length - at - here) /* all are raw so far, and this one is in the cache */
                sum_pages(piece, here, page, seed + at / page, target + raw_end + at / page * sizeof(uint64_t));
        }
        if (page && end == raw_end) {
            checksum = XXH3_64bits_withSeed(target + end, sums_bytes, 0);
            memcpy(target + end + sums_bytes, &checksum, sizeof checksum);
            end += sums_bytes + sizeof checksum;
        }
        memcpy(salted, salt.buf, (size_t)salt.len);
        memcpy(salted + salt.len, target + start, count * ENTRY_BYTES);
        checksum = XXH3_64bits_withSeed(salted, (size_t)salt.len + count * ENTRY_BYTES, 0);
        memcpy(target, head.buf, (size_t)head.len);
        memcpy(target + head.len, &checksum, sizeof checksum);
        Py_END_ALLOW_THREADS
        _PyBytes_Resize(&frame, (Py_ssize_t)end);
    }
    PyMem_Free(salted);
done:
    PyBuffer_Release(&plain);
    PyBuffer_Release(&head);
    PyBuffer_Release(&salt);
    return frame;
}

/* Decode a piece of this plaintext length; return its stored length, 0 where it is damaged or goes beyond what is there. */
static size_t get(const char *stored, size_t there, uint64_t index, const char *entry, char *target, size_t length)
{
    uint32_t field;
    uint64_t checksum;
    size_t size;

    memcpy(&field, entry, sizeof field);
    memcpy(&checksum, entry + sizeof field, sizeof checksum);
    size = field & ~LZ4_FLAG;
    if (!size || size > there || size > length || XXH3_64bits_withSeed(stored, size, index) != checksum)
        return 0;
    if (field & LZ4_FLAG)
        return (size_t)LZ4_decompress_safe(stored, target, (int)size, (int)length) == length ? size : 0;
    if (size != length)
        return 0;
    memcpy(target, stored, length);
    return size;
}

static PyObject *unpack(PyObject *module, PyObject *arguments)
{
    Py_buffer stored, table;
    Py_ssize_t first, length, piece_bytes;
    PyObject *plain = NULL;
    bool good = true;

    (void)module;
    if (!PyArg_ParseTuple(arguments, "y*y*nnn", &stored, &table, &first, &length, &piece_bytes))
        return NULL;
    if (first < 0 || length <= 0 || piece_bytes <= 0 || piece_bytes > INT32_MAX ||
        (size_t)table.len / ENTRY_BYTES < (size_t)first + (size_t)(length - 1) / (size_t)piece_bytes + 1)
        PyErr_SetString(PyExc_ValueError, "nothing to unpack, or no table for it");
    else
        plain = PyBytes_FromStringAndSize(NULL, length);
    if (plain) {
        char *target = PyBytes_AS_STRING(plain);
        const char *from = stored.buf, *entry = (const char *)table.buf + (size_t)first * ENTRY_BYTES;
        size_t left = (size_t)length, there = (size_t)stored.len, step = (size_t)piece_bytes;
        Py_BEGIN_ALLOW_THREADS
        for (uint64_t index = (uint64_t)first; left && good; index++, entry += ENTRY_BYTES) {
            size_t here = left < step ? left : step, size = get(from, there, index, entry, target, here);
            good = size > 0;
            from += size;
            there -= size;
            target += here;
            left -= here;
        }
        Py_END_ALLOW_THREADS
        if (!good)
            Py_SETREF(plain, Py_NewRef(Py_None));
    }
    PyBuffer_Release(&stored);
    PyBuffer_Release(&table);
    return plain;
}

static PyMethodDef methods[] = {
    {"pack", pack, METH_VARARGS,
     "pack(plaintext, head, salt, piece_bytes, page_bytes, seed): head, the checksum of salt and table, the table and the "
     "pieces; where all are raw, and page_bytes is not 0, the checksums of the pages and their seal."},
    {"unpack", unpack, METH_VARARGS,
     "unpack(stored, table, first, length, piece_bytes): so many bytes of plaintext, from the beginning of piece first, "
     "where stored begins; None where a piece is damaged."},
    {NULL, NULL, 0, NULL},
};

static struct PyModuleDef definition = {PyModuleDef_HEAD_INIT, .m_name = "_packing", .m_size = 0, .m_methods = methods};

PyMODINIT_FUNC PyInit__packing(void)
{
    return PyModule_Create(&definition);
}
