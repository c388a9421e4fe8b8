// Lists the public API of the Go package in the working directory, for check.py.
package main

import (
	"fmt"
	"go/importer"
	"go/token"
	"go/types"
	"log"
	"regexp"
)

func main() {
	library, err := importer.ForCompiler(token.NewFileSet(), "source", nil).Import("holdfast.invalid/holdfast")
	if err != nil {
		log.Fatal(err)
	}
	for _, name := range library.Scope().Names() {
		if !token.IsExported(name) {
			continue
		}
		switch object := library.Scope().Lookup(name).(type) {
		case *types.TypeName:
			listType(name, object.Type())
		case *types.Const:
			fmt.Println(name, text(object.Type()), "=", object.Val().ExactString())
		default:
			fmt.Println(name, text(object.Type()))
		}
	}
}

func listType(name string, of types.Type) {
	if fields, isStruct := of.Underlying().(*types.Struct); isStruct {
		fmt.Println(name, "struct")
		listFields(name, fields)
	} else {
		fmt.Println(name, text(of.Underlying()))
	}
	if types.Comparable(of) {
		fmt.Println(name, "is comparable")
	}
	for prefix, receiver := range map[string]types.Type{name: of, "*" + name: types.NewPointer(of)} {
		for method := range types.NewMethodSet(receiver).Methods() {
			if method.Obj().Exported() {
				fmt.Println(prefix+"."+method.Obj().Name(), text(method.Type()))
			}
		}
	}
}

func listFields(name string, fields *types.Struct) {
	for field := range fields.Fields() {
		if field.Exported() {
			fmt.Println(name+"."+field.Name(), text(field.Type()))
		}
		if promoted, isStruct := field.Type().Underlying().(*types.Struct); isStruct && field.Embedded() {
			listFields(name, promoted)
		}
	}
}

var parameterName = regexp.MustCompile(`(\(|, )\w+ `)

// text leaves out the names of parameters, on which no program depends.
func text(of types.Type) string {
	return parameterName.ReplaceAllString(types.TypeString(of, (*types.Package).Name), "$1")
}
